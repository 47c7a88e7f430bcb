package sessions

import (
	"context"
	"encoding/json"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file relays Follow for clients that cannot reach a shard's leader. The leader keeps the shard's recent events in an eventLog,
// and the node that has the client's stream long-polls that log and authorizes the events. The leader keeps nothing per client, so
// a poll can be repeated or hedged.

// topicEvents is the CallLeader topic for reading an eventLog. The request is an eventsRequest and the response an eventsResponse, as JSON.
const topicEvents = "sessions/events"

const (
	// eventsWait is how long the leader holds a poll if there are no events.
	eventsWait = 5 * time.Second
	// eventLogTTL is how long the leader keeps an eventLog after the last poll.
	eventLogTTL = 30 * time.Second
	// maxEventsResponse is the size of the events in a response, in bytes, after which no further entry is added.
	maxEventsResponse = 1 << 20
)

type eventsRequest struct {
	Log     uint64 // ID of the log, or 0 to ask only for the current log and its end
	EndSlot uint32 // as in FollowRequest; only used if Log is 0
	From    uint64 // position of the first entry to return
	Confirm bool   // pass the read barrier instead of waiting for events
}

type eventsResponse struct {
	Log     uint64       // ID of the log, or 0 if events were missed
	Split   bool         // EndSlot is beyond the shard's slots
	Entries []eventEntry // from the requested position on
	End     uint64       // position after the log's last entry
}

// eventEntry holds the session events of one Raft log entry.
type eventEntry struct {
	Index  uint64
	At     fsm.Time
	Events []fsm.Event
}

// remoteLog passes the events from the leader's eventLog to one follower. It is safe for concurrent use.
type remoteLog struct {
	node     serve.Node
	shard    uint32
	id       uint64
	follower *follower

	mu   sync.Mutex
	next uint64 // position of the first entry that the follower has not received
}

// followRemote feeds f from the shard's leader until ctx ends. It returns the equivalent of the leader's read barrier.
func (s *service) followRemote(ctx context.Context, req *pb.FollowRequest, f *follower) (readBarrier, error) {
	if t := s.node.Topology(); t == nil || !t.HasShard(req.Shard) {
		return nil, fsm.ErrNotLeader
	}

	r := &remoteLog{node: s.node, shard: req.Shard, follower: f}
	resp, err := r.call(ctx, eventsRequest{EndSlot: req.EndSlot})
	if err != nil {
		return nil, err
	}

	r.id = resp.Log
	r.next = resp.End
	s.streams.Go(func() {
		for {
			if _, err := r.fetch(ctx, false); err != nil {
				f.applied(0, 0, nil) // closes the stream
				return
			}
		}
	})
	return r.confirm, nil
}

// confirm implements readBarrier.
func (r *remoteLog) confirm(ctx context.Context) error {
	end, err := r.fetch(ctx, true)
	for err == nil && r.position() < end {
		_, err = r.fetch(ctx, true)
	}
	return err
}

func (r *remoteLog) position() uint64 {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.next
}

// fetch passes the next entries to the follower, and returns the end of the leader's log.
func (r *remoteLog) fetch(ctx context.Context, confirm bool) (end uint64, _ error) {
	from := r.position()
	resp, err := r.call(ctx, eventsRequest{Log: r.id, From: from, Confirm: confirm})
	if err != nil {
		return 0, err
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	// A concurrent fetch may have delivered some of the entries.
	for i, e := range resp.Entries {
		if from+uint64(i) == r.next {
			r.follower.applied(e.Index, e.At, e.Events)
			r.next++
		}
	}
	return resp.End, nil
}

func (r *remoteLog) call(ctx context.Context, req eventsRequest) (resp eventsResponse, _ error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	request, err := json.Marshal(req)
	if err != nil {
		return resp, err
	}

	isLongPoll := req.Log != 0 && !req.Confirm
	body, err := r.node.CallLeader(ctx, r.shard, topicEvents, request, isLongPoll)
	if err != nil {
		return resp, err
	}
	if err := json.Unmarshal(body, &resp); err != nil {
		return resp, err
	}

	switch {
	case resp.Split:
		return resp, errSplit
	case resp.Log == 0:
		return resp, errBehind
	}
	return resp, nil
}

// serveEvents handles topicEvents.
func (s *service) serveEvents(ctx context.Context, shard uint32, request []byte) ([]byte, error) {
	var req eventsRequest
	if err := json.Unmarshal(request, &req); err != nil {
		return nil, err
	}

	read := s.readEventLog
	if req.Log == 0 {
		read = s.openEventLog
	}

	resp, err := read(ctx, shard, req)
	if err != nil {
		return nil, err
	}
	return json.Marshal(resp)
}

// openEventLog returns the ID and the end of a shard's log, which it starts if there is none.
func (s *service) openEventLog(ctx context.Context, shard uint32, req eventsRequest) (eventsResponse, error) {
	replica, ok := s.node.Replica(shard)
	if !ok {
		return eventsResponse{}, fsm.ErrNotLeader
	}

	l := s.eventLogs.get(shard)
	if l == nil {
		l = &eventLog{id: max(rand.Uint64(), 1), changed: make(chan struct{})}
		l.stop = replica.Watch(l.applied)

		var err error
		if l.confirm, err = s.newReadBarrier(ctx, replica, &pb.FollowRequest{Shard: shard}); err != nil {
			l.stop()
			return eventsResponse{}, err
		}
		l = s.eventLogs.add(shard, l)
	}

	// If the shard splits after this check, the log's read barrier fails.
	if hasSplit(replica.Applied().LastSplit, req.EndSlot) {
		return eventsResponse{Split: true}, nil
	}
	return eventsResponse{Log: l.id, End: l.end()}, nil
}

// readEventLog returns entries of a shard's log. Lost events are reported in the response, because CallLeader would retry an error.
func (s *service) readEventLog(ctx context.Context, shard uint32, req eventsRequest) (eventsResponse, error) {
	l := s.eventLogs.get(shard)
	if l == nil || l.id != req.Log {
		return eventsResponse{}, nil
	}

	if req.Confirm {
		err := l.confirm(ctx)
		if ctx.Err() != nil { // the caller has left, which must not affect the log's other readers
			return eventsResponse{}, ctx.Err()
		}
		if err != nil {
			l.applied(0, 0, nil)
		}
	}

	resp, changed := l.read(req.From)
	if !req.Confirm && resp.Log != 0 && len(resp.Entries) == 0 {
		select {
		case <-changed:
		case <-time.After(eventsWait):
		case <-s.closing:
			return eventsResponse{}, nil
		case <-ctx.Done():
			return eventsResponse{}, ctx.Err()
		}
		resp, _ = l.read(req.From)
	}
	return resp, nil
}

// eventLog holds at least the latest maxEvents session events of a shard, for one term of its leader and between two splits. Its
// entries have consecutive positions.
type eventLog struct {
	id      uint64
	confirm readBarrier
	stop    func()      // ends the Replica.Watch
	expiry  *time.Timer // guarded by eventLogs.mu

	mu      sync.Mutex
	first   uint64 // position of entries[0]
	entries []eventEntry
	events  int           // number of events in entries
	broken  bool          // events were missed
	changed chan struct{} // closed and replaced when an entry is added or the log breaks
}

// applied is the callback for Replica.Watch. A call with no events breaks the log.
func (l *eventLog) applied(index uint64, at fsm.Time, events []fsm.Event) {
	own := slices.DeleteFunc(slices.Clone(events), func(e fsm.Event) bool { return e.Type != sessions.TypeID })
	if len(own) == 0 && len(events) > 0 {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()

	close(l.changed)
	l.changed = make(chan struct{})
	if len(events) == 0 {
		l.broken = true
		return
	}

	l.entries = append(l.entries, eventEntry{Index: index, At: at, Events: own})
	l.events += len(own)
	for l.events-len(l.entries[0].Events) >= maxEvents {
		l.events -= len(l.entries[0].Events)
		l.entries = l.entries[1:]
		l.first++
	}
}

func (l *eventLog) end() uint64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.first + uint64(len(l.entries))
}

func (l *eventLog) isBroken() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.broken
}

// read returns the entries from a position on, and a channel that is closed when the log changes.
func (l *eventLog) read(from uint64) (_ eventsResponse, changed <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()

	end := l.first + uint64(len(l.entries))
	if l.broken || from < l.first || from > end {
		return eventsResponse{}, nil
	}

	resp := eventsResponse{Log: l.id, End: end}
	size := 0
	for _, entry := range l.entries[from-l.first:] {
		if size >= maxEventsResponse {
			break
		}

		resp.Entries = append(resp.Entries, entry)
		for _, e := range entry.Events {
			size += len(e.Body)
		}
	}
	return resp, l.changed
}

// eventLogs holds the logs that other nodes have recently read, by shard. The zero value is ready to use.
type eventLogs struct {
	mu      sync.Mutex
	byShard map[uint32]*eventLog
}

// get returns a shard's log and postpones its expiry. It returns nil if there is none, or if it is broken.
func (ls *eventLogs) get(shard uint32) *eventLog {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	l := ls.byShard[shard]
	if l == nil {
		return nil
	}
	if l.isBroken() {
		ls.removeLocked(shard, l)
		return nil
	}

	l.expiry.Reset(eventLogTTL)
	return l
}

// add makes l the log of a shard and returns it. If another request was faster, add stops l and returns that request's log.
func (ls *eventLogs) add(shard uint32, l *eventLog) *eventLog {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	if other := ls.byShard[shard]; other != nil {
		l.stop()
		return other
	}
	if ls.byShard == nil {
		ls.byShard = make(map[uint32]*eventLog)
	}

	ls.byShard[shard] = l
	l.expiry = time.AfterFunc(eventLogTTL, func() {
		ls.mu.Lock()
		defer ls.mu.Unlock()
		ls.removeLocked(shard, l)
	})
	return l
}

func (ls *eventLogs) removeLocked(shard uint32, l *eventLog) {
	if ls.byShard[shard] != l {
		return
	}

	// Break the log first, so that a poll that still holds it cannot confirm it without its latest events.
	l.applied(0, 0, nil)
	l.stop()
	l.expiry.Stop()
	delete(ls.byShard, shard)
}

// close removes all logs.
func (ls *eventLogs) close() {
	ls.mu.Lock()
	defer ls.mu.Unlock()

	for shard, l := range ls.byShard {
		ls.removeLocked(shard, l)
	}
}
