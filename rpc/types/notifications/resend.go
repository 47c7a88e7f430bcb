package notifications

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/binary"
	"fmt"
	"math"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"github.com/zeebo/xxh3"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const (
	// maxScanTime is how long one request scans a job's recipients before it returns a page token.
	maxScanTime = serve.RequestTimeout / 2
	// resendBatchSize is the number of notifications in one Resend command.
	resendBatchSize = 100
)

// statesByOutcome maps the outcomes in a job's counts to the states of deliveries. The empty outcome matches all states.
var statesByOutcome = map[string][]state.State{
	"":        nil,
	"pending": {state.State_STANDBY, state.State_WAITING, state.State_SENDING},
	"sent":    {state.State_SENT},
	"failed":  {state.State_FAILED},
	"skipped": {state.State_SKIPPED},
	"unknown": {state.State_UNKNOWN},
}

func (s *service) listRecipients(ctx context.Context, req *pb.ListRecipientsRequest) (*pb.ListRecipientsResponse, error) {
	states, ok := statesByOutcome[req.Outcome]
	if !ok {
		return nil, serve.Invalidf("outcome %.64q: use pending, sent, failed, skipped or unknown", req.Outcome)
	}

	size, sizeErr := serve.PageSize(req.PageSize)
	query, err := newRecipientQuery(req.Channel, req.PageToken)
	if err := cmp.Or(sizeErr, err); err != nil {
		return nil, err
	}

	found, err := s.readJob(ctx, serve.Read, req.JobId)
	if err != nil {
		return nil, err
	}

	query.Owners = tenant.From(ctx, serve.Read, Area).Patterns()
	query.States = states
	query.Limit = uint32(size)

	resp := &pb.ListRecipientsResponse{}
	resp.NextPageToken, err = s.scanRecipients(ctx, found.Job, query, func(batch []*state.Notification) (more bool, _ error) {
		for _, n := range batch {
			recipient := &pb.JobRecipient{UserId: n.User}
			for _, d := range n.Deliveries {
				recipient.Deliveries = append(recipient.Deliveries, showDelivery(d))
			}
			resp.Recipients = append(resp.Recipients, recipient)
		}

		query.Limit -= uint32(len(batch))
		return query.Limit > 0, nil
	})
	return resp, err
}

func (s *service) resend(ctx context.Context, req *pb.ResendRequest) (*pb.ResendResponse, error) {
	query, err := newRecipientQuery(req.Channel, req.PageToken)
	if err != nil {
		return nil, err
	}

	found, err := s.readJob(ctx, serve.Write, req.JobId)
	switch {
	case err != nil:
		return nil, err
	case !s.mayCancel(ctx, found.Job):
		return nil, serve.Errorf(serve.PermissionDenied, "this job may include other tenants' users: resend it as its sender, or as an admin of its template")
	case found.Job.Cancelled:
		return nil, fsm.Errorf(fsm.Conflict, "the job was cancelled, so it cannot be sent again: start a new job")
	}

	query.Owners = tenant.From(ctx, serve.Write, Area).Patterns()
	query.Limit = resendBatchSize
	query.States = []state.State{state.State_FAILED}
	if req.IncludeUnknown {
		query.States = append(query.States, state.State_UNKNOWN)
	}

	// The id is the same for all attempts of a request, so that a retry does not restart a delivery that has failed again meanwhile.
	requestID := cmp.Or(serve.IdempotencyKey(ctx), fmt.Sprint("\x00", serve.CallerOf(ctx, s.node).ID))
	query.Resend = xxh3.HashString(requestID) | 1 // 0 means that a notification was never resent

	var resent atomic.Uint32
	restart := func(ctx context.Context, shard uint32, part []*state.Notification) error {
		command := &state.Resend{Id: query.Resend, Channel: req.Channel, IncludeUnknown: req.IncludeUnknown}
		for _, n := range part {
			command.Notifications = append(command.Notifications, &state.Notification{User: n.User, Id: n.Id})
		}

		result, err := shards.DoInShard[state.Resent](ctx, s.node, shard, machine.OpResend, command)
		resent.Add(result.GetCount())
		return err
	}

	next, err := s.scanRecipients(ctx, found.Job, query, func(batch []*state.Notification) (more bool, _ error) {
		return true, serve.BySlot(ctx, s.node, batch, machine.UserSlot, restart)
	})
	return &pb.ResendResponse{Resent: resent.Load(), NextPageToken: next}, err
}

// newRecipientQuery validates the fields that ListRecipients and Resend have in common, and returns a query with them.
func newRecipientQuery(channel, pageToken string) (*state.FindRecipients, error) {
	query := &state.FindRecipients{Channel: channel, Cursor: &state.Cursor{}}
	if channel != "" {
		if err := checkChannel("channel", channel); err != nil {
			return nil, err
		}
	}
	if pageToken == "" {
		return query, nil
	}

	const slotSize = 2
	position, err := base64.RawURLEncoding.DecodeString(pageToken)
	if err != nil || len(position) < slotSize || len(position) > slotSize+maxNameBytes || !utf8.Valid(position[slotSize:]) {
		return nil, serve.ErrPageToken
	}

	query.Cursor.Slot = uint32(binary.BigEndian.Uint16(position))
	query.Cursor.User = string(position[slotSize:])
	return query, nil
}

func encodeRecipientCursor(c *state.Cursor) string {
	position := binary.BigEndian.AppendUint16(nil, uint16(c.Slot))
	return base64.RawURLEncoding.EncodeToString(append(position, c.User...))
}

// scanRecipients passes the recipients of a job that match query to visit, in batches and in slot order, until visit wants no more or
// maxScanTime has passed. It returns the page token with which to continue, or "" at the end.
func (s *service) scanRecipients(ctx context.Context, j *state.Job, query *state.FindRecipients, visit func([]*state.Notification) (more bool, _ error)) (string, error) {
	if !j.Resendable {
		serve.Warnf(ctx, "notifications that were created before feature level %d cannot be listed or resent", machine.ResendLevel)
	}

	query.Job = j.Id
	if j.User != "" {
		query.OnlyUser = j.User
		query.Cursor.Slot = uint32(machine.JobSlot(j.Id))
	}

	for deadline := time.Now().Add(maxScanTime); ; {
		body, covered, err := serve.QueryShardAt(ctx, s.node, uint16(query.Cursor.Slot), shards.Call(machine.OpRecipients, query))
		found, err := calls.Decode[state.FoundRecipients](body, err)
		if err != nil {
			return "", err
		}

		more, err := visit(found.Notifications)
		switch {
		case err != nil:
			return "", err
		case found.Next != nil:
			query.Cursor = found.Next
		case j.User != "" || covered.Last == math.MaxUint16:
			return "", nil
		default:
			query.Cursor = &state.Cursor{Slot: uint32(covered.Last) + 1}
		}

		if !more || time.Now().After(deadline) {
			return encodeRecipientCursor(query.Cursor), nil
		}
	}
}
