package notifications

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"regexp"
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
	"github.com/holdfastdb/holdfast/rpc/types/notifications/walltime"
)

const maxAttributes, maxAttributeValue = 32, 256

// phoneNumber matches the form of ITU-T E.164.
var phoneNumber = regexp.MustCompile(`^\+[1-9][0-9]{2,14}$`)

func checkPhone(c *check.Fields, what, number string) {
	if number != "" && !phoneNumber.MatchString(number) {
		c.Failf("%s is not valid: use + and the digits with the country code, such as +4930123456", what)
	}
}

func (s *service) planPutProfile(q *pb.Recipient, _ serve.Who) (serve.Step, error) {
	var c check.Fields
	c.Add(checkName("user_id", q.UserId))

	if c.Text("email", q.Email) != "" && c.Err == nil {
		if _, err := channel.MailAddress(q.Email); err != nil {
			c.Failf("email is not valid: %v", err)
		}
	}

	checkPhone(&c, "phone", q.Phone)
	checkPhone(&c, "voice_phone", q.VoicePhone)
	c.Add(s.checkZone("timezone", q.Timezone))
	if _, err := language.Parse(c.Text("language", q.Language)); err != nil && q.Language != "" {
		c.Failf("language %.64q is not a language tag such as de or pt-BR", q.Language)
	}

	// Callers may send back the fields that the server sets. Anything else must not look as if it was stored.
	checkChannels(&c, q.Suppressed)
	c.AtMost("devices", len(q.Devices), machine.MaxDevices, "entries")

	if slices.ContainsFunc(q.Devices, func(d *pb.PushDevice) bool {
		return d.Token != "" || d.Subscription != nil || proto.Size(d) > 4*maxName
	}) {
		c.Failf("a profile cannot register devices: put each device by itself")
	}

	c.AtMost("attributes", len(q.Attributes), maxAttributes, "entries")
	profile := &state.Contact{Email: q.Email, Phone: q.Phone, VoicePhone: q.VoicePhone, Timezone: q.Timezone, Language: q.Language}
	for _, name := range slices.Sorted(maps.Keys(q.Attributes)) {
		c.Add(check.Name("the name of an attribute", name, maxLabel))
		c.Add(serve.CheckLongText("the value of an attribute", q.Attributes[name], maxAttributeValue))
		profile.Attributes = append(profile.Attributes, &state.Attribute{Name: name, Value: q.Attributes[name]})
	}

	show := func(u *state.User) proto.Message { return showProfile(u) }
	return shards.Step(machine.OpPutProfile, &state.PutProfile{User: q.UserId, Profile: profile}, show), c.Err
}

func (s *service) checkZone(what, name string) error {
	if err := serve.CheckLongText(what, name, maxLabel); err != nil {
		return err
	}
	if _, err := s.zones.Load(name); err != nil {
		return serve.Invalidf("%s %q is not known: use an IANA name such as Europe/Berlin", what, name)
	}
	return nil
}

func showProfile(u *state.User) *pb.Recipient {
	p := u.Profile
	r := &pb.Recipient{
		UserId: u.Id, Email: p.GetEmail(), Phone: p.GetPhone(), VoicePhone: p.GetVoicePhone(), Timezone: p.GetTimezone(), Language: p.GetLanguage(),
		Attributes: make(map[string]string), Suppressed: u.Suppressed,
	}

	for _, a := range p.GetAttributes() {
		r.Attributes[a.Name] = a.Value
	}

	for _, d := range u.Devices {
		if d.Active {
			r.Devices = append(r.Devices, &pb.PushDevice{UserId: u.Id, DeviceId: d.Id, Platform: d.Platform, Provider: d.Provider})
		}
	}
	return r
}

func (s *service) user(ctx context.Context, id string) (*state.User, error) {
	if err := checkName("user_id", id); err != nil {
		return nil, err
	}
	return shards.Do[state.User](ctx, s.node, machine.OpUser, &state.UserRef{User: id})
}

func (s *service) getProfile(ctx context.Context, q *pb.RecipientRequest) (*pb.Recipient, error) {
	u, err := s.user(ctx, q.UserId)
	if err != nil {
		return nil, err
	}
	if !machine.IsKnown(u) {
		return nil, fsm.Errorf(fsm.NotFound, "the user has no profile")
	}
	return showProfile(u), nil
}

func (s *service) erase(ctx context.Context, q *pb.RecipientRequest) (*pb.Accepted, error) {
	if err := checkName("user_id", q.UserId); err != nil {
		return nil, err
	}

	request, err := shards.Begin(ctx, s.node, q)
	if err != nil {
		return nil, err
	}

	ref := &state.UserRef{User: q.UserId}
	erased, err := shards.Next[state.Dropped](ctx, request, machine.OpErase, ref)
	for err == nil {
		if err = shards.Release(ctx, s.node, erased.Devices); err != nil || !erased.More {
			break
		}
		erased, err = shards.Do[state.Dropped](ctx, s.node, machine.OpErase, ref)
	}
	return &pb.Accepted{}, err
}

const maxCap = 1000

func planPutPreferences(q *pb.PutPreferencesRequest, _ serve.Who) (serve.Step, error) {
	var c check.Fields
	c.Add(checkName("user_id", q.UserId))
	c.AtMost("preferences", len(q.Preferences), machine.MaxPreferences, "entries")
	if len(q.Preferences) == 0 {
		c.Failf("preferences is empty, which would change nothing: to remove a preference, send only its category and channel")
	}

	command := &state.PutPreferences{User: q.UserId}
	for i := 0; i < len(q.Preferences) && c.Err == nil; i++ {
		p := checkPreference(&c, fmt.Sprintf("preferences[%d]", i), q.Preferences[i])
		if slices.ContainsFunc(command.Preferences, func(other *pb.Preference) bool { return other.Category == p.Category && other.Channel == p.Channel }) {
			c.Failf("preferences[%d] has the category and channel of an earlier one", i)
		}
		command.Preferences = append(command.Preferences, p)
	}
	return shards.Step(machine.OpPutPreferences, command, showPreferences), c.Err
}

// checkPreference returns a preference as it is stored.
func checkPreference(c *check.Fields, place string, given *pb.Preference) *pb.Preference {
	if given.Category != pb.Any {
		c.Add(checkLabel(place+".category", given.Category))
	}
	if given.Channel != pb.Any {
		c.Add(checkChannel(place+".channel", given.Channel))
	}

	from := given.Settings.GetQuietHoursStart()
	until := given.Settings.GetQuietHoursEnd()
	if from != "" || until != "" {
		_, fromErr := walltime.ParseClock(from)
		_, untilErr := walltime.ParseClock(until)
		if fromErr != nil || untilErr != nil {
			c.Failf(`%s needs quiet_hours_start and quiet_hours_end as times such as "22:00"`, place)
		}
	}

	most := given.Settings.GetFrequencyCap()
	c.Between(place+".settings.frequency_cap", float64(most), 0, maxCap)
	p := &pb.Preference{Category: given.Category, Channel: given.Channel, Enabled: given.Enabled}
	if from != "" || most != 0 {
		p.Settings = &pb.PreferenceSettings{QuietHoursStart: from, QuietHoursEnd: until, FrequencyCap: most}
	}
	return p
}

func planGetPreferences(q *pb.RecipientRequest, _ serve.Who) (serve.Step, error) {
	return shards.Step(machine.OpUser, &state.UserRef{User: q.UserId}, showPreferences), checkName("user_id", q.UserId)
}

func showPreferences(u *state.User) proto.Message {
	slices.SortFunc(u.Preferences, func(a, b *pb.Preference) int {
		return cmp.Or(strings.Compare(a.Category, b.Category), strings.Compare(a.Channel, b.Channel))
	})

	r := &pb.Preferences{}
	var group *pb.CategoryPreferences
	for _, p := range u.Preferences {
		if group.GetCategory() != p.Category {
			group = &pb.CategoryPreferences{Category: p.Category}
			r.Preferences = append(r.Preferences, group)
		}
		group.Channels = append(group.Channels, &pb.ChannelPreference{
			Channel: p.Channel, Enabled: machine.Enabled(u, p.Category, p.Channel), Settings: cmp.Or(p.Settings, &pb.PreferenceSettings{}),
		})
	}

	return r
}
