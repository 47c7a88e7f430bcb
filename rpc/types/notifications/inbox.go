package notifications

import (
	"cmp"
	"context"
	"encoding/hex"
	"math"
	"strconv"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const maxMarkedPerRequest = 1000

func planGetInbox(req *pb.RecipientPageRequest, _ serve.RequestIdentity) (serve.Step, error) {
	var c check.Fields
	c.Add(check.UserID("user_id", req.UserId))
	size, err := serve.PageSize(req.PageSize)
	c.Add(err)

	before, err := parseItemID(cmp.Or(req.PageToken, "0"))
	if err != nil {
		c.Add(serve.ErrPageToken)
	}
	return shards.Step(machine.OpInbox, &state.ReadInbox{User: req.UserId, Id: before, Limit: uint32(size)}, showInbox), c.Err
}

func parseItemID(text string) (uint64, error) { return strconv.ParseUint(text, 10, 63) }

func showInbox(page *state.InboxPage) proto.Message {
	resp := &pb.Inbox{Unread: page.Head.GetUnread()}
	for _, item := range page.Items {
		resp.Items = append(resp.Items, showItem(item))
	}

	if page.More {
		resp.NextPageToken = resp.Items[len(resp.Items)-1].Id
	}
	return resp
}

func showItem(item *state.InboxEntry) *pb.InboxItem {
	resp := &pb.InboxItem{Id: strconv.FormatUint(item.Id, 10), Title: item.Title, Body: item.Body, Read: item.Read, CreatedAt: timestamp(item.CreatedAt)}
	if len(item.Notifications) > 0 {
		resp.JobId = hex.EncodeToString(machine.JobOf(item.Notifications[0]))
	}

	resp.Link = item.Link
	resp.Data = make(map[string]string, len(item.Data))
	for _, entry := range item.Data {
		resp.Data[entry.Name] = entry.Value
	}
	return resp
}

func (s *service) markRead(ctx context.Context, req *pb.MarkReadRequest) (*pb.MarkReadResponse, error) {
	var c check.Fields
	c.Add(check.UserID("user_id", req.UserId))
	c.AtMost("ids", len(req.Ids), maxMarkedPerRequest, "entries")
	if req.All == (len(req.Ids) > 0) {
		c.Failf("give either ids or all")
	}

	command := &state.MarkRead{User: req.UserId}
	_, err := check.Batch(ctx, "ids", req.Ids, req.Unreadable, func(text string) error {
		id, err := parseItemID(text)
		if err != nil {
			return serve.Invalidf("%.64q is not the id of an item", text)
		}
		command.Ids = append(command.Ids, id)
		return nil
	})
	if err := cmp.Or(c.Err, err); err != nil {
		return nil, err
	}

	request := shards.Begin(ctx, s.node)
	if req.All {
		command.UpTo = math.MaxUint64
	}

	head, err := shards.Next[state.InboxHead](ctx, request, machine.OpMarkRead, command)

	// Marking a large inbox as read takes several commands. Items that arrive meanwhile stay unread.
	for command.UpTo = head.GetLast(); err == nil && req.All && head.ReadTo < min(command.UpTo, head.Last); {
		head, err = shards.Do[state.InboxHead](ctx, s.node, machine.OpMarkRead, command)
	}
	return &pb.MarkReadResponse{Unread: head.GetUnread()}, err
}

func (s *service) issueTicket(ctx context.Context, req *pb.InboxTicketRequest) (*pb.InboxTicket, error) {
	if err := check.UserID("user_id", req.UserId); err != nil {
		return nil, err
	}

	text, expires, err := s.tickets.ForInbox(ctx, req.UserId, req.ReadOnly)
	return &pb.InboxTicket{Ticket: text, ExpiresAt: timestamppb.New(expires), ReadOnly: req.ReadOnly}, err
}
