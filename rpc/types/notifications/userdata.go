package notifications

import (
	"cmp"
	"context"
	"encoding/base64"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

// exportPageSize is the number of notifications or inbox items that an export reads at a time.
const exportPageSize = 200

func (s *service) userData() *serve.UserData {
	return &serve.UserData{
		Kinds: []serve.UserRecords{
			{Kind: "profile", Export: s.exportProfile},
			{Kind: "preferences", Export: s.exportPreferences},
			{Kind: "suppression", Export: s.exportSuppressions},
			{Kind: "notification", Export: s.exportLog},
			{Kind: "inbox_item", Export: s.exportInbox},
			{Kind: "job", Export: s.exportJobs},
		},
		Erase: s.eraseUser,
	}
}

// exportProfile returns the profile with the devices, but without their tokens and keys.
func (s *service) exportProfile(ctx context.Context, u serve.User, _ string) ([]proto.Message, string, error) {
	row, err := shards.Do[state.User](ctx, s.node, machine.OpUser, &state.UserRef{User: u.ID})
	if err != nil {
		return nil, "", err
	}
	if row.Profile == nil && len(row.Devices) == 0 {
		return nil, "", nil
	}

	profile, err := s.showProfile(ctx, row)
	return []proto.Message{profile}, "", err
}

func (s *service) exportPreferences(ctx context.Context, u serve.User, _ string) ([]proto.Message, string, error) {
	row, err := shards.Do[state.User](ctx, s.node, machine.OpUser, &state.UserRef{User: u.ID})
	if err != nil {
		return nil, "", err
	}
	return serve.Records(showPreferences(row).(*pb.Preferences).Preferences), "", nil
}

func (s *service) exportLog(ctx context.Context, u serve.User, cursor string) ([]proto.Message, string, error) {
	from, err := decodePageToken(cursor)
	if err != nil {
		return nil, "", err
	}

	query := &state.ReadLog{User: u.ID, From: from, Limit: exportPageSize, OwnVariables: true}
	stored, err := shards.Do[state.Log](ctx, s.node, machine.OpLog, query)
	if err != nil {
		return nil, "", err
	}

	page := showLog(stored).(*pb.NotificationLog)
	for i, n := range stored.Notifications {
		if page.Notifications[i].Variables, err = variablesOf(n.Plan); err != nil {
			return nil, "", err
		}
	}
	return serve.Records(page.Notifications), page.NextPageToken, nil
}

// exportJobs returns the recurring and scheduled jobs that have the user in their recipient lists.
func (s *service) exportJobs(ctx context.Context, u serve.User, cursor string) (records []proto.Message, _ string, _ error) {
	after, err := decodePageToken(cursor)
	if err != nil || !serve.AllHaveLevel(s.node, machine.UnlistLevel) { // an older node would return the jobs of all users
		return nil, "", err
	}

	const pageSize = 16 // each job can have maxVariablesBytes of variables
	jobs, last, err := s.openJobs(ctx, &state.ListJobs{After: after, Recipient: u.ID, Limit: pageSize})
	if err != nil {
		return nil, "", err
	}

	for _, j := range jobs {
		status := s.showJob(j, nil)
		status.Deliveries = nil
		if status.Variables, err = variablesOf(j.Plan); err != nil {
			return nil, "", err
		}
		records = append(records, status)
	}
	return records, base64.RawURLEncoding.EncodeToString(last), nil
}

// variablesOf returns the variables of a plan, or nil if it has none.
func variablesOf(plan *state.Plan) (*structpb.Struct, error) {
	if len(plan.Variables) == 0 {
		return nil, nil
	}

	variables := &structpb.Struct{}
	return variables, variables.UnmarshalJSON(plan.Variables)
}

func (s *service) exportInbox(ctx context.Context, u serve.User, cursor string) ([]proto.Message, string, error) {
	before, err := parseItemID(cmp.Or(cursor, "0"))
	if err != nil {
		return nil, "", serve.ErrPageToken
	}

	stored, err := shards.Do[state.InboxPage](ctx, s.node, machine.OpInbox, &state.ReadInbox{User: u.ID, Id: before, Limit: exportPageSize})
	if err != nil {
		return nil, "", err
	}

	page := showInbox(stored).(*pb.Inbox)
	return serve.Records(page.Items), page.NextPageToken, nil
}

// erase implements Erase.
func (s *service) erase(ctx context.Context, req *pb.RecipientRequest) (*pb.Accepted, error) {
	if err := check.UserID("user_id", req.UserId); err != nil {
		return nil, err
	}
	return &pb.Accepted{}, s.eraseUser(ctx, serve.User{ID: req.UserId})
}

// unlist removes a user from the recipient lists of all jobs, and cancels those that have no other recipient. It is idempotent.
func (s *service) unlist(ctx context.Context, user string) error {
	if !serve.AllHaveLevel(s.node, machine.UnlistLevel) {
		return nil
	}

	return serve.AllShards(ctx, s.node, func(ctx context.Context, shard uint32) (err error) {
		for next := (&state.Unlist{User: user}); err == nil && next.User != ""; {
			next, err = shards.DoInShard[state.Unlist](ctx, s.node, shard, machine.OpUnlist, next)
		}
		return err
	})
}

// eraseUser deletes a user's data in batches, and releases the addresses of the user's devices.
func (s *service) eraseUser(ctx context.Context, u serve.User) error {
	// This comes first, because a job that still lists the user would recreate the data. The tombstone that OpErase stores
	// only makes a running fan-out read its list again.
	if err := s.unlist(ctx, u.ID); err != nil {
		return err
	}

	if err := s.eraseSuppressions(ctx, u.ID); err != nil {
		return err
	}

	request := shards.Begin(ctx, s.node)
	ref := &state.UserRef{User: u.ID}

	// The rows that record the owner of an address contain the user id, and only the user's row leads to them. Release them first, so
	// that an interruption cannot orphan them. A retry skips this, because it must not touch devices that were registered since.
	if !request.Caller.IsRetry {
		row, err := shards.Do[state.User](ctx, s.node, machine.OpUser, ref)
		if err != nil {
			return err
		}
		if err := shards.ReleaseAddresses(ctx, s.node, row.Devices); err != nil {
			return err
		}
	}

	erased, err := shards.Next[state.Dropped](ctx, request, machine.OpErase, ref)
	for err == nil {
		if err = shards.ReleaseAddresses(ctx, s.node, erased.Devices); err != nil || !erased.More {
			break
		}
		erased, err = shards.Do[state.Dropped](ctx, s.node, machine.OpErase, ref)
	}
	return err
}
