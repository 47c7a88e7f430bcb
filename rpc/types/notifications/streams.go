package notifications

import (
	"cmp"
	"context"
	"fmt"
	"net/http"
	"sync"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/serve/sse"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const (
	// maxStreams is the maximum number of inbox streams on one node.
	maxStreams = 10_000
	// maxStreamDuration is the maximum duration of a stream. Clients then reconnect, possibly to another node.
	maxStreamDuration = time.Hour
	streamPageSize    = 20
	waitTopic         = "notifications.inbox"
)

// maxUserStreams limits how many streams can be open on a node with the tickets of a single user. A user needs one for each browser tab.
const maxUserStreams = 32

// streams serves inboxes as server-sent events. Each stream long-polls the leader of its user's shard for changes.
type streams struct {
	node     serve.Node
	draining <-chan struct{}
	slots    tenant.Semaphore

	mu      sync.Mutex
	waiters map[string]map[sleep.Wakeup]bool // the wake-up channels of the long polls that wait on this node, by user id
}

func newStreams(env serve.Env) *streams {
	s := &streams{
		node: env.Node, draining: env.Draining, slots: tenant.Semaphore{Max: maxStreams, MaxPerPublic: maxUserStreams},
		waiters: make(map[string]map[sleep.Wakeup]bool),
	}
	env.Node.HandleLeader(waitTopic, s.waitAtLeader)
	return s
}

func (s *streams) cap() serve.Cap {
	return serve.Cap{Name: "inbox_streams", Max: maxStreams, Used: s.slots.Used}
}

// changed wakes the long polls of a user, or of all users if user is empty.
func (s *streams) changed(user string) {
	s.mu.Lock()
	defer s.mu.Unlock()

	wake := func(waiters map[sleep.Wakeup]bool) {
		for wakeCh := range waiters {
			wakeCh.Signal()
		}
	}

	wake(s.waiters[user])
	if user == "" {
		for _, waiters := range s.waiters {
			wake(waiters)
		}
	}
}

// watch returns a channel that is signaled whenever the user's inbox may have changed. Calling stop unregisters the channel.
func (s *streams) watch(user string) (wakeCh sleep.Wakeup, stop func()) {
	wakeCh = sleep.NewWakeup()
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.waiters[user] == nil {
		s.waiters[user] = make(map[sleep.Wakeup]bool)
	}

	s.waiters[user][wakeCh] = true
	return wakeCh, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if delete(s.waiters[user], wakeCh); len(s.waiters[user]) == 0 {
			delete(s.waiters, user)
		}
	}
}

// waitAtLeader handles the long poll at the shard leader, and returns the result of a ReadInbox request. If the stream is up to
// date, it instead blocks until the inbox may have changed or a heartbeat is due, and then returns an empty response.
func (s *streams) waitAtLeader(ctx context.Context, _ uint32, request []byte) ([]byte, error) {
	var req state.ReadInbox
	if err := req.UnmarshalVT(request); err != nil {
		return nil, err
	}

	wakeCh, stop := s.watch(req.User)
	defer stop()

	page, err := shards.Do[state.InboxPage](ctx, s.node, machine.OpInbox, &req)
	if err != nil {
		return nil, err
	}

	page.Head = cmp.Or(page.Head, &state.InboxHead{}) // distinguishes an empty inbox from an empty response
	if len(page.Items) > 0 || page.More || (req.Seen != nil && isChanged(req.Seen, page.Head)) {
		return page.MarshalVT()
	}

	select {
	case <-wakeCh:
	case <-time.After(sse.HeartbeatInterval):
	case <-s.draining:
	case <-ctx.Done():
	}
	return nil, nil
}

// isChanged reports whether an inbox has changed in a way that its streams announce.
func isChanged(before, after *state.InboxHead) bool {
	return before.Last != after.Last || before.Revision != after.Revision || before.Unread != after.Unread
}

func (s *streams) serve(w http.ResponseWriter, r *http.Request) error {
	err := s.stream(w, r)
	// An EventSource stops permanently after an error status, but reconnects after a stream closes. For a retryable error, therefore,
	// respond with an empty stream.
	if err != nil && serve.KindOf(err).Retryable && r.Header.Get("Accept") == "text/event-stream" {
		sse.Start(w)
		return nil
	}
	return err
}

// stream writes the events of an inbox to w until the client disconnects, the node drains or maxStreamDuration has passed.
func (s *streams) stream(w http.ResponseWriter, r *http.Request) error {
	req, err := s.initialQuery(r)
	if err != nil {
		return err
	}

	release, ok := s.slots.Take(access.From(r.Context()))
	if !ok {
		w.Header().Set("Connection", "close") // otherwise the rejected client would still count toward the connection limit
		return serve.Errorf(serve.Overloaded, "this node or this user has too many inbox streams: close some, or connect to another node")
	}
	defer release()

	ctx, cancel := serve.LongPoll(r.Context(), maxStreamDuration)
	defer cancel()

	ctx, stop := serve.CancelOnClose(ctx, s.draining)
	defer stop()

	events := sse.Start(w)
	// The client may have missed changes while it was disconnected, so every stream starts with this event. It also gives the client
	// an id to resume from.
	sendChanged(events, req)

	for r.Method != http.MethodHead && events.Flush() == nil {
		page, err := s.next(ctx, req)
		if err != nil {
			break // the client reconnects, and sees the error then if it persists
		}
		sendPage(events, req, page)
	}

	return nil
}

// sendPage writes the events for the result of a long poll, and advances req past it.
func sendPage(events *sse.Stream, req *state.ReadInbox, page *state.InboxPage) {
	if page.Head == nil {
		events.SendHeartbeat()
		return
	}

	for _, item := range page.Items {
		data, _ := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(showItem(item)) // cannot fail: the strings are valid UTF-8
		events.Send(item.Id, string(data))
	}

	req.Id = max(req.Id, scannedTo(page))
	if isChanged(req.Seen, page.Head) {
		req.Seen = page.Head
		sendChanged(events, req)
	}
}

// sendChanged writes the event that makes a client reload the items that it shows. It carries the state instead of a delta, so a lost or
// repeated event cannot make the client's unread count drift.
func sendChanged(events *sse.Stream, req *state.ReadInbox) {
	events.SendTyped("changed", req.Id, fmt.Sprintf(`{"unread":%d}`, req.Seen.Unread))
}

// initialQuery returns the query for a stream's first items: those after the client's last event id or, without one, only new ones.
func (s *streams) initialQuery(r *http.Request) (*state.ReadInbox, error) {
	req := &state.ReadInbox{User: r.PathValue("user_id"), Newer: true, Limit: streamPageSize, Folder: state.ReadInbox_INBOX}
	if err := check.UserID("user_id", req.User); err != nil {
		return nil, err
	}

	// Polyfills of EventSource resume with a parameter, because the header would need a CORS preflight.
	query := r.URL.Query()
	lastEventID := cmp.Or(r.Header.Get("Last-Event-ID"), query.Get("lastEventId"))
	query.Del("lastEventId")
	if len(query) > 0 {
		return nil, serve.Invalidf("the stream takes no parameters but ticket and lastEventId")
	}

	newest, err := shards.Do[state.InboxPage](r.Context(), s.node, machine.OpInbox, &state.ReadInbox{User: req.User})
	if err != nil {
		return nil, err
	}

	req.Seen = cmp.Or(newest.Head, &state.InboxHead{})
	req.Id = req.Seen.Last
	if lastEventID != "" {
		seen, err := parseItemID(lastEventID)
		if err != nil {
			return nil, serve.Invalidf("the last event id %.64q is not the id of an item", lastEventID)
		}
		req.Id = min(req.Id, seen) // after a restore, the client's id can be ahead of the inbox, which will reuse those ids
	}
	return req, nil
}

// next long-polls for the result of a query. The page has no head if the poll has ended without a result.
func (s *streams) next(ctx context.Context, req *state.ReadInbox) (*state.InboxPage, error) {
	shard, err := serve.ShardAt(s.node, routing.Slot(req.User))
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, sse.HeartbeatInterval+serve.RequestTimeout)
	defer cancel()

	body, err := s.node.CallLeader(ctx, shard, waitTopic, shards.Call(machine.OpInbox, req).Body, true)
	if err := cmp.Or(err, ctx.Err()); err != nil {
		return nil, err
	}

	page := &state.InboxPage{}
	return page, page.UnmarshalVT(body)
}
