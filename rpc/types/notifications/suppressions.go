package notifications

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const (
	// maxImported is the maximum number of entries in a request, and maxImportedPerCommand in one of its commands.
	maxImported, maxImportedPerCommand = 1000, 100
	// maxGivenDetailBytes limits the detail of an entry in a request. Only its start is stored.
	maxGivenDetailBytes = 8 << 10

	// reasonLegacy is shown for a suppression that is stored in a profile, where it has neither a reason nor a time.
	reasonLegacy = "legacy"
)

var errNoSuppressionList = fmt.Errorf("%w: the suppression list", fsm.ErrTooNew)

// addressChannels returns the channels on which users have addresses.
func addressChannels() []string { return []string{pb.Email, pb.SMS, pb.Voice, pb.Push} }

// parseAddress validates an address and returns it in normalized form. If channel is empty, it is inferred from the address.
func parseAddress(address, channel string) (normalized, _ string, _ error) {
	address = strings.TrimSpace(address)
	if err := check.Name("address", address, maxDeviceAddressBytes); err != nil {
		return "", "", err
	}

	// A token has no recognizable form, so push is never inferred for one. Otherwise a mistyped address would be accepted.
	switch {
	case channel != "":
	case strings.HasPrefix(address, machine.DevicePrefix):
		channel = pb.Push
	case strings.HasPrefix(address, "+") && !strings.Contains(address, "@"):
		channel = pb.SMS
	default:
		channel = pb.Email
	}
	if err := check.OneOf("channel", channel, addressChannels()...); err != nil {
		return "", "", err
	}

	normalized, err := shards.Normalize(channel, address)
	if err != nil {
		return "", "", serve.Invalidf("address is not valid for the channel %s: %v", channel, err)
	}
	return normalized, channel, nil
}

func checkScope(scope string) error {
	if prefix := strings.TrimSuffix(scope, "*"); prefix != "" && check.UserID("scope", prefix) != nil {
		return serve.Invalidf("scope must be *, a prefix of user ids such as shop/*, or a user id")
	}
	return nil
}

// writableScope returns the given scope or, if it is empty, the client's only grant pattern. It fails unless the client may write to all
// users in the scope.
func writableScope(ctx context.Context, scope string) (string, error) {
	writable := tenant.From(ctx, serve.Write, Area)
	if scope != "" {
		return scope, cmp.Or(checkScope(scope), writable.Allow(scope))
	}

	switch patterns := writable.Patterns(); len(patterns) {
	case 0:
		return machine.AllUsers, nil
	case 1:
		return patterns[0], nil
	}
	return "", serve.Invalidf("scope is required, because the client has several grants: use the pattern of its user ids, such as shop/*")
}

// sendersOf returns the value of Plan.Senders for a job of the client in ctx.
func (s *service) sendersOf(ctx context.Context) []string {
	if !shards.HasSuppressionList(s.node) {
		return nil
	}
	return tenant.From(ctx, serve.Send, Area).Patterns()
}

func showSuppression(e *state.Suppression) *pb.Suppression {
	return &pb.Suppression{Address: e.Address, Channel: e.Channel, Reason: e.Reason, Scope: e.Scope, Detail: e.Detail, CreatedAt: timestamp(e.CreatedAt)}
}

// suppressionsOf returns the entries that apply to a user's addresses and devices, including those that are stored in the profile.
func (s *service) suppressionsOf(ctx context.Context, u *state.User) (entries []*state.Suppression, _ error) {
	var lookups []*shards.Lookup
	var channels []string // of each lookup
	for _, channel := range addressChannels() {
		for _, address := range shards.AddressesOf(u, channel) {
			lookups = append(lookups, &shards.Lookup{Query: &state.SuppressionLookup{Address: address, Recipient: u.Id}})
			channels = append(channels, channel)

			if slices.Contains(u.Suppressed, channel) {
				entries = append(entries, &state.Suppression{Address: address, Channel: channel, Scope: u.Id, Reason: reasonLegacy})
			}
		}
	}

	if !shards.HasSuppressionList(s.node) {
		return entries, nil
	}
	if err := shards.LookUp(ctx, s.node, lookups); err != nil {
		return nil, err
	}

	for i, l := range lookups {
		entries = append(entries, slices.DeleteFunc(l.Entries, func(e *state.Suppression) bool { return e.Channel != channels[i] })...)
	}
	return entries, nil
}

// suppressionsOfID is like suppressionsOf, but reads the user first.
func (s *service) suppressionsOfID(ctx context.Context, user string) ([]*state.Suppression, error) {
	u, err := shards.Do[state.User](ctx, s.node, machine.OpUser, &state.UserRef{User: user})
	if err != nil {
		return nil, err
	}
	return s.suppressionsOf(ctx, u)
}

// selectSuppressions returns those entries of either an address or a user whose scope is in names.
func (s *service) selectSuppressions(ctx context.Context, names tenant.Names, address, user string) ([]*state.Suppression, error) {
	if address != "" && user != "" {
		return nil, serve.Invalidf("set at most one of address and user_id")
	}

	if user != "" {
		if err := cmp.Or(check.UserID("user_id", user), names.Allow(user)); err != nil {
			return nil, err
		}

		entries, err := s.suppressionsOfID(ctx, user)
		return slices.DeleteFunc(entries, func(e *state.Suppression) bool { return !names.Has(e.Scope) }), err
	}

	address, _, err := parseAddress(address, "")
	if err != nil {
		return nil, err
	}

	lookup := &shards.Lookup{Query: &state.SuppressionLookup{Address: address, Owners: names.Patterns()}}
	err = shards.LookUp(ctx, s.node, []*shards.Lookup{lookup})
	return lookup.Entries, err
}

// pageRequest adapts a request without a prefix to serve.List.
type pageRequest struct{ *pb.ListSuppressionsRequest }

func (pageRequest) GetPrefix() string { return "" }

// suppressionPage returns a page of the entries whose scope one of the grant patterns covers. nil covers all.
func (s *service) suppressionPage(ctx context.Context, req *pb.ListSuppressionsRequest, patterns []string) (entries []*state.Suppression, next string, _ error) {
	// A key begins with the scope and a NUL, so a pattern for a single name must become one for a prefix.
	for i, p := range patterns {
		if !strings.HasSuffix(p, "*") {
			patterns[i] = p + "\x00*"
		}
	}

	query := fsm.Call{Type: pb.TypeID, Op: machine.OpSuppressions}
	next, err := serve.List(ctx, s.node, query, pageRequest{req}, patterns, func(_ string, e *state.Suppression) { entries = append(entries, e) })
	return entries, next, err
}

func (s *service) listSuppressions(ctx context.Context, req *pb.ListSuppressionsRequest) (_ *pb.ListSuppressionsResponse, err error) {
	if !shards.HasSuppressionList(s.node) {
		return nil, errNoSuppressionList
	}

	readable := tenant.From(ctx, serve.Read, Area)
	resp := &pb.ListSuppressionsResponse{}

	var entries []*state.Suppression
	if req.Address == "" && req.UserId == "" {
		entries, resp.NextPageToken, err = s.suppressionPage(ctx, req, readable.Patterns())
	} else {
		entries, err = s.selectSuppressions(ctx, readable, req.Address, req.UserId)
	}

	for _, e := range entries {
		resp.Suppressions = append(resp.Suppressions, showSuppression(e))
	}
	return resp, err
}

// suppressionOf validates an entry of a request, and returns it in its stored form.
func (s *service) suppressionOf(ctx context.Context, given *pb.Suppression) (*state.Suppression, error) {
	scope, err := writableScope(ctx, given.Scope)
	if err != nil {
		return nil, err
	}

	var c check.Fields
	address, channel, err := parseAddress(given.Address, given.Channel)
	c.Add(err)
	c.Add(serve.CheckLongText("detail", given.Detail, maxGivenDetailBytes))

	reason := cmp.Or(given.Reason, machine.ReasonManual)
	c.Add(check.OneOf("reason", reason,
		machine.ReasonBounced, machine.ReasonGone, machine.ReasonStopped, machine.ReasonManual, machine.ReasonComplained, machine.ReasonUnsubscribed))

	// Clamp the time instead of rejecting the entry, because exports often give local times without a zone.
	e := shards.NewSuppression(s.node, address, channel, scope, reason, given.Detail)
	if given.CreatedAt != nil {
		e.CreatedAt = min(e.CreatedAt, c.Time("created_at", given.CreatedAt))
	}
	return e, c.Err
}

func (s *service) importSuppressions(ctx context.Context, req *pb.ImportSuppressionsRequest) (*pb.ImportSuppressionsResponse, error) {
	if !shards.HasSuppressionList(s.node) {
		return nil, errNoSuppressionList
	}
	if len(req.Suppressions) == 0 || len(req.Suppressions) > maxImported {
		return nil, serve.Invalidf("suppressions must have 1 to %d entries", maxImported)
	}
	if err := checkScope(req.Scope); err != nil {
		return nil, err
	}

	var entries []*state.Suppression
	rejected, err := check.Batch(ctx, "suppressions", req.Suppressions, req.Unreadable, func(given *pb.Suppression) error {
		given = proto.CloneOf(given)
		given.Scope = cmp.Or(given.Scope, req.Scope)

		e, err := s.suppressionOf(ctx, given)
		if err == nil {
			entries = append(entries, e)
		}
		return err
	})
	if err != nil {
		return nil, err
	}

	resp := &pb.ImportSuppressionsResponse{Imported: uint32(len(entries))}
	for _, r := range rejected {
		resp.Rejected = append(resp.Rejected, &pb.RejectedSuppression{Index: r.Index, Reason: serve.Invalid.Reason, Detail: r.Reason})
	}
	return resp, s.storeSuppressions(ctx, entries)
}

// storeSuppressions adds entries to the list. If it fails, some of them may have been added.
func (s *service) storeSuppressions(ctx context.Context, entries []*state.Suppression) error {
	slot := func(e *state.Suppression) uint16 { return machine.AddressSlot(e.Address) }
	return serve.BySlot(ctx, s.node, entries, slot, func(ctx context.Context, shard uint32, part []*state.Suppression) error {
		// A split only shrinks a shard's part, so its length tells apart the parts of different attempts.
		step := fmt.Sprint("import ", shard, " ", len(part))
		for chunk := range slices.Chunk(part, maxImportedPerCommand) {
			if _, err := shards.Named[state.Empty](ctx, s.node, step, machine.OpImportSuppressions, &state.Suppressions{Entries: chunk}); err != nil {
				return err
			}
		}
		return nil
	})
}

// liftsFor returns the commands that lift the entries that a request selects, if the client may write to their scopes.
func (s *service) liftsFor(ctx context.Context, req *pb.LiftSuppressionRequest) (lifts []*state.Lift, _ error) {
	writable := tenant.From(ctx, serve.Write, Area)
	add := func(address, channel string) {
		lookup := &state.SuppressionLookup{Address: address, Recipient: req.UserId, Owners: writable.Patterns()}
		lifts = append(lifts, &state.Lift{Lookup: lookup, Channel: channel, Scope: req.Scope})
	}

	if req.UserId == "" {
		address, _, err := parseAddress(req.Address, req.Channel)
		add(address, req.Channel)
		return lifts, err
	}

	if err := writable.Allow(req.UserId); err != nil {
		return nil, err
	}

	u, err := s.user(ctx, req.UserId)
	if err != nil {
		return nil, err
	}

	for _, channel := range addressChannels() {
		if req.Channel == "" || req.Channel == channel {
			for _, address := range shards.AddressesOf(u, channel) {
				add(address, channel)
			}
		}
	}
	return lifts, nil
}

func (s *service) liftSuppression(ctx context.Context, req *pb.LiftSuppressionRequest) (*pb.Accepted, error) {
	if !shards.HasSuppressionList(s.node) {
		return nil, errNoSuppressionList
	}

	var c check.Fields
	c.Add(checkScope(req.Scope))
	if (req.Address == "") == (req.UserId == "") {
		c.Failf("set either address or user_id")
	}
	if req.Channel != "" {
		c.Add(check.OneOf("channel", req.Channel, addressChannels()...))
	}
	if c.Err != nil {
		return nil, c.Err
	}

	lifts, err := s.liftsFor(ctx, req)
	if err != nil {
		return nil, err
	}

	var count uint32
	for _, l := range lifts {
		lifted, err := shards.Named[state.Lifted](ctx, s.node, "lift "+l.Channel+" "+l.Lookup.Address, machine.OpLift, l)
		if err != nil {
			return nil, err
		}
		count += lifted.Count
	}

	if req.UserId != "" && (req.Scope == "" || req.Scope == req.UserId) {
		command := &state.LiftInProfile{User: req.UserId, Channel: req.Channel}
		lifted, err := shards.Named[state.Lifted](ctx, s.node, "lift in profile", machine.OpLiftInProfile, command)
		if err != nil {
			return nil, err
		}
		count += lifted.Count
	}

	if count == 0 {
		return nil, fsm.Errorf(fsm.NotFound, "no suppression matches within the client's grants: list the suppressions of the user to see which apply")
	}
	return &pb.Accepted{}, nil
}

// exportSuppressions returns the entries that apply to a user's addresses and devices, as far as the client may read them.
func (s *service) exportSuppressions(ctx context.Context, u serve.User, _ string) (records []proto.Message, _ string, _ error) {
	entries, err := s.suppressionsOfID(ctx, u.ID)
	for _, e := range entries {
		if tenant.From(ctx, serve.Read, Area).Has(e.Scope) {
			records = append(records, showSuppression(e))
		}
	}
	return records, "", err
}

// eraseSuppressions deletes the entries whose scope is a user's id. All others stay, because they do not name the user, and must keep
// protecting the address if it is stored again.
func (s *service) eraseSuppressions(ctx context.Context, user string) error {
	// An erasure accepts any id. As a scope, one that ends in * is a pattern, whose entries protect other users.
	if strings.HasSuffix(user, "*") {
		return nil
	}

	for more := shards.HasSuppressionList(s.node); more; {
		entries, next, err := s.suppressionPage(ctx, &pb.ListSuppressionsRequest{}, []string{user})
		if err != nil {
			return err
		}

		for _, e := range entries {
			lift := &state.Lift{Lookup: &state.SuppressionLookup{Address: e.Address, Recipient: user}, Scope: e.Scope}
			if _, err := shards.Do[state.Lifted](ctx, s.node, machine.OpLift, lift); err != nil {
				return err
			}
		}
		more = next != ""
	}
	return nil
}
