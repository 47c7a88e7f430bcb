package notifications

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"golang.org/x/text/language"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/channel"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/tickets"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/walltime"
)

const maxAttributes, maxAttributeValue = 32, 256

func checkPhone(c *check.Fields, what, number string) {
	if number != "" && !shards.IsPhoneNumber(number) {
		c.Failf("%s is not valid: use + and the digits with the country code, such as +4930123456", what)
	}
}

// contactOf validates a profile and returns it in its stored form.
func (s *service) contactOf(req *pb.Recipient) (*state.Contact, error) {
	var c check.Fields
	c.Add(check.UserID("user_id", req.UserId))

	if c.Text("email", req.Email) != "" && c.Err == nil {
		if _, err := channel.MailAddress(req.Email); err != nil {
			c.Failf("email is not valid: %v", err)
		}
	}

	checkPhone(&c, "phone", req.Phone)
	checkPhone(&c, "voice_phone", req.VoicePhone)
	c.Add(s.checkZone("timezone", req.Timezone))
	if _, err := language.Parse(c.Text("language", req.Language)); err != nil && req.Language != "" {
		c.Failf("language %.64q is not a language tag such as de or pt-BR", req.Language)
	}

	// suppressed and devices are output-only. A client may send back the values that it has read. Reject values that cannot have come
	// from a response, so that the client does not believe that they were stored.
	checkChannels(&c, req.Suppressed)
	c.AtMost("devices", len(req.Devices), machine.MaxDevices, "entries")

	if slices.ContainsFunc(req.Devices, func(d *pb.PushDevice) bool {
		return d.Token != "" || d.Subscription != nil || proto.Size(d) > 4*maxNameBytes
	}) {
		c.Failf("a profile cannot register devices: put each device by itself")
	}

	c.AtMost("attributes", len(req.Attributes), maxAttributes, "entries")
	profile := &state.Contact{Email: req.Email, Phone: req.Phone, VoicePhone: req.VoicePhone, Timezone: req.Timezone, Language: req.Language}
	for _, name := range slices.Sorted(maps.Keys(req.Attributes)) {
		c.Add(check.Name("the name of an attribute", name, maxLabelBytes))
		c.Add(serve.CheckLongText("the value of an attribute", req.Attributes[name], maxAttributeValue))
		profile.Attributes = append(profile.Attributes, &state.Attribute{Name: name, Value: req.Attributes[name]})
	}

	return profile, c.Err
}

func (s *service) putProfile(ctx context.Context, req *pb.Recipient) (*pb.Recipient, error) {
	profile, err := s.contactOf(req)
	if err != nil {
		return nil, err
	}
	if err := s.checkSuppressed(ctx, req, profile); err != nil {
		return nil, err
	}

	u, err := shards.Next[state.User](ctx, shards.Begin(ctx, s.node), machine.OpPutProfile, &state.PutProfile{User: req.UserId, Profile: profile})
	if err != nil {
		return nil, err
	}
	return s.showProfile(ctx, u)
}

// checkSuppressed rejects a request whose field suppressed names a channel on which neither the stored nor the new address is
// suppressed. The field cannot add an entry: a client that reads a profile and replaces its bounced address would suppress the new one.
func (s *service) checkSuppressed(ctx context.Context, req *pb.Recipient, profile *state.Contact) error {
	if len(req.Suppressed) == 0 {
		return nil
	}

	stored, err := s.user(ctx, req.UserId)
	if err != nil {
		return err
	}

	var suppressed []string
	for _, u := range []*state.User{stored, {Id: req.UserId, Profile: profile}} {
		shown, err := s.showProfile(ctx, u)
		if err != nil {
			return err
		}
		suppressed = append(suppressed, shown.Suppressed...)
	}

	for _, name := range req.Suppressed {
		if !slices.Contains(suppressed, name) {
			return serve.Invalidf("suppressed has %s, but a profile cannot suppress an address: import it into the suppression list first", name)
		}
	}
	return nil
}

func (s *service) checkZone(what, name string) error {
	if err := serve.CheckLongText(what, name, maxLabelBytes); err != nil {
		return err
	}
	if _, err := s.zones.Load(name); err != nil {
		return serve.Invalidf("%s %q is not known: use an IANA name such as Europe/Berlin", what, name)
	}
	return nil
}

// showProfile returns a user's profile, with the current state of its addresses on the suppression list.
func (s *service) showProfile(ctx context.Context, u *state.User) (*pb.Recipient, error) {
	entries, err := s.suppressionsOf(ctx, u)
	if err != nil {
		return nil, err
	}

	p := u.Profile
	resp := &pb.Recipient{
		UserId: u.Id, Email: p.GetEmail(), Phone: p.GetPhone(), VoicePhone: p.GetVoicePhone(), Timezone: p.GetTimezone(), Language: p.GetLanguage(),
		Attributes: make(map[string]string),
	}

	for _, name := range []string{pb.Email, pb.SMS, pb.Voice} {
		if slices.ContainsFunc(entries, func(e *state.Suppression) bool { return e.Channel == name }) {
			resp.Suppressed = append(resp.Suppressed, name)
		}
	}

	for _, a := range p.GetAttributes() {
		resp.Attributes[a.Name] = a.Value
	}

	for _, d := range u.Devices {
		if !d.Active {
			continue
		}

		address := shards.DeviceAddress(d.Address)
		resp.Devices = append(resp.Devices, &pb.PushDevice{
			UserId: u.Id, DeviceId: d.Id, Platform: d.Platform, Provider: d.Provider,
			Suppressed: slices.ContainsFunc(entries, func(e *state.Suppression) bool { return e.Address == address }),
		})
	}
	return resp, nil
}

func (s *service) user(ctx context.Context, id string) (*state.User, error) {
	if err := check.UserID("user_id", id); err != nil {
		return nil, err
	}
	return shards.Do[state.User](ctx, s.node, machine.OpUser, &state.UserRef{User: id})
}

func (s *service) getProfile(ctx context.Context, req *pb.RecipientRequest) (*pb.Recipient, error) {
	u, err := s.user(ctx, req.UserId)
	if err != nil {
		return nil, err
	}
	if !machine.IsKnown(u) {
		return nil, fsm.Errorf(fsm.NotFound, "the user has no profile")
	}
	return s.showProfile(ctx, u)
}

const maxFrequencyCap = 1000

func (s *service) planPutPreferences(req *pb.PutPreferencesRequest, who serve.RequestIdentity) (serve.Step, error) {
	byUser := tickets.IsTicketPrincipal(who.Principal)
	if byUser && !serve.AllHaveLevel(s.node, machine.ResendLevel) {
		return serve.Step{}, fmt.Errorf("%w: changing preferences with a ticket", fsm.ErrTooNew)
	}

	var c check.Fields
	c.Add(check.UserID("user_id", req.UserId))
	c.AtMost("preferences", len(req.Preferences), machine.MaxPreferences, "entries")
	if len(req.Preferences) == 0 {
		c.Failf("preferences is empty, which would change nothing: to remove a preference, send only its category and channel")
	}

	command := &state.PutPreferences{User: req.UserId, ByUser: byUser}
	for i := 0; i < len(req.Preferences) && c.Err == nil; i++ {
		p := checkPreference(&c, fmt.Sprintf("preferences[%d]", i), req.Preferences[i])
		if slices.ContainsFunc(command.Preferences, func(other *pb.Preference) bool { return other.Category == p.Category && other.Channel == p.Channel }) {
			c.Failf("preferences[%d] has the category and channel of an earlier one", i)
		}
		command.Preferences = append(command.Preferences, p)
	}
	return shards.Step(machine.OpPutPreferences, command, showPreferences), c.Err
}

// checkPreference validates a preference and returns it in its stored form.
func checkPreference(c *check.Fields, path string, given *pb.Preference) *pb.Preference {
	if given.Category != pb.Any {
		c.Add(checkLabel(path+".category", given.Category))
	}
	if given.Channel != pb.Any {
		c.Add(checkChannel(path+".channel", given.Channel))
	}

	from := given.Settings.GetQuietHoursStart()
	until := given.Settings.GetQuietHoursEnd()
	if from != "" || until != "" {
		_, fromErr := walltime.ParseClock(from)
		_, untilErr := walltime.ParseClock(until)
		if fromErr != nil || untilErr != nil {
			c.Failf(`%s needs quiet_hours_start and quiet_hours_end as times such as "22:00"`, path)
		}
	}

	limit := given.Settings.GetFrequencyCap()
	c.Between(path+".settings.frequency_cap", float64(limit), 0, maxFrequencyCap)
	p := &pb.Preference{Category: given.Category, Channel: given.Channel, Enabled: given.Enabled}
	if given.Settings != nil { // empty settings clear the stored ones, and absent settings keep them
		p.Settings = &pb.PreferenceSettings{QuietHoursStart: from, QuietHoursEnd: until, FrequencyCap: limit}
	}
	return p
}

func planGetPreferences(req *pb.RecipientRequest, _ serve.RequestIdentity) (serve.Step, error) {
	return shards.Step(machine.OpUser, &state.UserRef{User: req.UserId}, showPreferences), check.UserID("user_id", req.UserId)
}

func showPreferences(u *state.User) proto.Message {
	slices.SortFunc(u.Preferences, func(a, b *pb.Preference) int {
		return cmp.Or(strings.Compare(a.Category, b.Category), strings.Compare(a.Channel, b.Channel))
	})

	resp := &pb.Preferences{}
	var group *pb.CategoryPreferences
	for _, p := range u.Preferences {
		if group.GetCategory() != p.Category {
			group = &pb.CategoryPreferences{Category: p.Category}
			resp.Preferences = append(resp.Preferences, group)
		}
		group.Channels = append(group.Channels, &pb.ChannelPreference{
			Channel: p.Channel, Enabled: machine.Enabled(u, p.Category, p.Channel), Settings: cmp.Or(p.Settings, &pb.PreferenceSettings{}),
		})
	}

	return resp
}
