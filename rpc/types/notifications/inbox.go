package notifications

import (
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"math"
	"strconv"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

// maxItemsPerRequest is the maximum number of item ids in a request.
const maxItemsPerRequest = 1000

func (s *service) planGetInbox(req *pb.GetInboxRequest, _ serve.RequestIdentity) (serve.Step, error) {
	if (req.Unread || req.Archived) && !serve.AllHaveLevel(s.node, machine.ResendLevel) { // an older node would ignore the filter
		return serve.Step{}, fmt.Errorf("%w: filters for the inbox", fsm.ErrTooNew)
	}

	var c check.Fields
	c.Add(check.UserID("user_id", req.UserId))
	size, err := serve.PageSize(req.PageSize)
	c.Add(err)

	before, err := parseItemID(cmp.Or(req.PageToken, "0"))
	if err != nil {
		c.Add(serve.ErrPageToken)
	}

	query := &state.ReadInbox{User: req.UserId, Id: before, Limit: uint32(size), Folder: state.ReadInbox_INBOX, OnlyUnread: req.Unread}
	if req.Archived {
		query.Folder = state.ReadInbox_ARCHIVE
	}
	return shards.Step(machine.OpInbox, query, showInbox), c.Err
}

func parseItemID(text string) (uint64, error) { return strconv.ParseUint(text, 10, 63) }

func showInbox(page *state.InboxPage) proto.Message {
	resp := &pb.Inbox{Unread: page.Head.GetUnread()}
	for _, item := range page.Items {
		resp.Items = append(resp.Items, showItem(item))
	}

	if page.More {
		resp.NextPageToken = strconv.FormatUint(scannedTo(page), 10)
	}
	return resp
}

// scannedTo returns the id from which the next page continues, or 0 if the query has examined no item.
func scannedTo(page *state.InboxPage) uint64 {
	if page.ScannedTo == 0 && len(page.Items) > 0 { // the page comes from a node below machine.ResendLevel
		return page.Items[len(page.Items)-1].Id
	}
	return page.ScannedTo
}

func showItem(item *state.InboxEntry) *pb.InboxItem {
	resp := &pb.InboxItem{Id: strconv.FormatUint(item.Id, 10), Title: item.Title, Body: item.Body, Read: item.Read, CreatedAt: timestamp(item.CreatedAt)}
	resp.Archived = item.Archived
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

// parseItemIDs parses the ids of a request. Malformed ones are skipped with a warning.
func parseItemIDs(ctx context.Context, texts []string, unreadable map[uint32]string) (ids []uint64, _ error) {
	var c check.Fields
	if c.AtMost("ids", len(texts), maxItemsPerRequest, "entries"); c.Err != nil {
		return nil, c.Err
	}

	_, err := check.Batch(ctx, "ids", texts, unreadable, func(text string) error {
		id, err := parseItemID(text)
		if err != nil {
			return serve.Invalidf("%.64q is not the id of an item", text)
		}
		ids = append(ids, id)
		return nil
	})
	return ids, err
}

// editItems returns the handler that archives, unarchives or deletes items.
func (s *service) editItems(action state.EditItems_Action) func(context.Context, *pb.InboxItemsRequest) (*pb.InboxItemsResponse, error) {
	return func(ctx context.Context, req *pb.InboxItemsRequest) (*pb.InboxItemsResponse, error) {
		if len(req.Ids) == 0 {
			return nil, serve.Invalidf("ids is required")
		}

		ids, err := parseItemIDs(ctx, req.Ids, req.Unreadable)
		if err := cmp.Or(check.UserID("user_id", req.UserId), err); err != nil {
			return nil, err
		}

		command := &state.EditItems{User: req.UserId, Ids: ids, Action: action}
		head, err := shards.Next[state.InboxHead](ctx, shards.Begin(ctx, s.node), machine.OpEditItems, command)
		return &pb.InboxItemsResponse{Unread: head.GetUnread()}, err
	}
}

func (s *service) markRead(ctx context.Context, req *pb.MarkReadRequest) (*pb.MarkReadResponse, error) {
	var c check.Fields
	c.Add(check.UserID("user_id", req.UserId))
	if req.All == (len(req.Ids) > 0) {
		c.Failf("give either ids or all")
	}

	ids, err := parseItemIDs(ctx, req.Ids, req.Unreadable)
	if err := cmp.Or(c.Err, err); err != nil {
		return nil, err
	}

	command := &state.MarkRead{User: req.UserId, Ids: ids}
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
