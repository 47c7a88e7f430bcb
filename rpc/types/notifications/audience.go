package notifications

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/sender"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const (
	maxListedUsers      = 100_000
	maxRejectedReported = 100
	// maxCriteriaBytes limits the combined size of a user segment's criteria and the client's grant patterns, in bytes.
	maxCriteriaBytes = 32 << 10
	// maxPagesBytes is a soft limit on the size of a StorePages command.
	maxPagesBytes = 64 << 10
	// sampleSize is how many users are sampled in each shard to estimate the size of a user segment.
	sampleSize = 2000
)

// audience holds the recipients of a request: either a list of user ids, or a segment that selects users by their attributes.
type audience struct {
	users    []string // sorted by hash slot
	rejected []*pb.RejectedUser
	segment  *state.Audience
}

// listedAudience returns the audience for a list of user ids, sorted and deduplicated. Invalid ids are skipped, and the first
// maxRejectedReported of them are listed in rejected. field names the list in errors.
func listedAudience(ctx context.Context, field string, ids []string, unreadable map[uint32]string) (*audience, error) {
	var c check.Fields
	if c.AtMost(field, len(ids), maxListedUsers, "users"); c.Err != nil {
		return nil, c.Err
	}

	if len(ids) == 0 {
		return nil, serve.Invalidf("%s is required", field)
	}

	a := &audience{}
	rejected, err := check.Batch(ctx, field, ids, unreadable, func(id string) error {
		err := check.UserID("the user id", id)
		if err == nil {
			a.users = append(a.users, id)
		}
		return err
	})
	if err != nil {
		return nil, err
	}

	for _, r := range rejected[:min(len(rejected), maxRejectedReported)] {
		a.rejected = append(a.rejected, &pb.RejectedUser{Index: r.Index, Reason: serve.Invalid.Reason, Detail: r.Reason})
	}

	slices.SortFunc(a.users, func(x, y string) int {
		return cmp.Or(cmp.Compare(routing.Slot(x), routing.Slot(y)), strings.Compare(x, y))
	})

	a.users = slices.Compact(a.users)
	return a, nil
}

// segmentAudience validates a segment and returns its audience. A segment includes only users that the client has write access to.
func segmentAudience(ctx context.Context, segment *pb.UserSegment) (*audience, error) {
	hasList := len(segment.GetUserList()) > 0 || len(segment.GetUnreadable()) > 0
	hasCriteria := len(segment.GetCriteria()) > 0
	switch filter := segment.GetFilterType(); {
	case filter != "all_users" && filter != "user_list" && filter != "criteria":
		return nil, serve.Invalidf("user_segment.filter_type %.64q: use all_users, user_list or criteria", filter)
	case hasList != (filter == "user_list"), hasCriteria != (filter == "criteria"):
		// Forgetting a field must not result in a send to all users.
		return nil, serve.Invalidf("user_segment with the filter_type user_list or criteria needs that field, and must have no other")
	case hasList:
		return listedAudience(ctx, "user_segment.user_list", segment.UserList, segment.Unreadable)
	}

	var c check.Fields
	selection := &state.Audience{Owners: tenant.From(ctx, serve.Write, Area).Patterns()}
	for _, name := range slices.Sorted(maps.Keys(segment.Criteria)) {
		c.Add(check.Name("the name of a criterion", name, maxLabelBytes))
		criterion := &state.Criterion{Attribute: name}
		for _, value := range segment.Criteria[name].GetValues() {
			if _, isText := value.GetKind().(*structpb.Value_StringValue); !isText {
				c.Failf("the values of the criterion %.64q must be strings, because attributes are strings", name)
			}
			criterion.Values = append(criterion.Values, c.Text("the value of a criterion", value.GetStringValue()))
		}

		if len(criterion.Values) == 0 {
			c.Failf("the criterion %.64q has no values, so no user could match", name)
		}
		selection.Criteria = append(selection.Criteria, criterion)
	}

	c.AtMost("user_segment.criteria", selection.SizeVT(), maxCriteriaBytes, "bytes")
	return &audience{segment: selection}, c.Err
}

// storeAudience stores a job's user list, and sets the job's audience and estimated user count.
func (s *service) storeAudience(ctx context.Context, j *state.Job, a *audience) (err error) {
	if a.segment != nil {
		j.Audience = a.segment
		j.EstimatedUsers, err = s.estimate(ctx, a.segment)
		return err
	}

	if j.EstimatedUsers = uint32(len(a.users)); j.User != "" {
		return nil
	}

	j.Audience = &state.Audience{}
	command := &state.StorePages{Job: j.Id, Fingerprint: j.Fingerprint}
	remaining := len(a.users)
	for users := range slices.Chunk(a.users, sender.UsersPerPage(j.Plan)) {
		command.Pages = append(command.Pages, &state.Page{Users: users})
		j.Audience.Pages++
		if remaining -= len(users); remaining > 0 && command.SizeVT() < maxPagesBytes {
			continue
		}

		// A list can need more commands than one Caller allows, so each is a step. The page size depends on the template, which can change.
		step := &shards.Request{Node: s.node, Caller: serve.StepCaller(ctx, s.node, fmt.Sprint("pages", j.Id, sender.UsersPerPage(j.Plan)))}
		if _, err := shards.Next[state.Empty](ctx, step, machine.OpStorePages, command); err != nil {
			// Stored pages of the user list have no effect until the job is created, so the client can safely retry whether or not the
			// command took effect.
			if serve.KindOf(err) == serve.OutcomeUnknown {
				return serve.Errorf(serve.Unavailable, "cannot store the list of users: %v", err)
			}
			return err
		}

		command.First = j.Audience.Pages
		command.Pages = nil
	}

	return nil
}

// estimate extrapolates the size of a segment from a sample of the first users in each shard.
func (s *service) estimate(ctx context.Context, segment *state.Audience) (uint32, error) {
	total := 0.0
	query := shards.Call(machine.OpFindUsers, &state.FindUsers{Audience: segment, Limit: sampleSize})
	err := serve.EachShard(ctx, s.node, query, func(shard uint32, body []byte) error {
		var found state.FoundUsers
		err := found.UnmarshalVT(body)
		count := float64(len(found.Users))
		// If the scan stopped early, extrapolate: divide the count by the fraction of the shard's hash slots that were scanned.
		if slots, _ := serve.SlotsOf(s.node, shard); found.Next != nil {
			count *= (float64(slots.Last-slots.First) + 1) / (float64(found.Next.Slot) - float64(slots.First) + 1)
		}

		total += count
		return err
	})
	return uint32(total), err
}
