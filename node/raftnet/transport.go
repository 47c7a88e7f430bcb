package raftnet

import (
	"context"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/internal/inject"
)

// RaftState is the subset of *raft.Raft that the transport needs. Its methods must not wait for Raft's main loop.
type RaftState interface {
	CurrentTerm() uint64
	LastIndex() uint64
}

// Durability reports which entries of a replica's log are on disk, for logs whose StoreLogs returns before the sync. The
// transport uses it to hold back acknowledgements and commit indexes until the entries are durable.
type Durability interface {
	// Durable returns an index up to which all entries are on disk.
	Durable() uint64
	// When calls done once the entry at index is on disk, or with an error if the sync fails. done must not block.
	When(index uint64, done func(error))
}

// GroupTransport is the raft.Transport of a replica. Addresses are replica ids of the form "<node id>/<generation>".
type GroupTransport struct {
	// ProposeNoop proposes a no-op entry without waiting for it to commit; see catchup.go. It may be nil, and must not be
	// changed after Raft has started.
	ProposeNoop func()

	net         *Net
	group       uint32
	replica     string
	log         Durability                // nil if the log syncs before StoreLogs returns
	consumer    chan raft.RPC             // incoming requests for Raft's main loop
	attached    atomic.Pointer[RaftState] // nil before Attach and after Close
	unreachable unreachableSet

	mu   sync.Mutex
	done chan struct{} // closed by Close; Attach replaces it when the replica restarts its Raft instance
}

var (
	_ raft.Transport   = (*GroupTransport)(nil)
	_ raft.WithPreVote = (*GroupTransport)(nil)
	_ raft.WithClose   = (*GroupTransport)(nil)
)

// consumerQueueLength is the capacity of the main loop's request queue. It also bounds the heartbeats that can be
// acknowledged while the main loop is busy.
const consumerQueueLength = 64

// Group creates the transport for a local replica, replacing any earlier transport of the same group. The caller must call
// Attach once Raft has started. log is nil if the replica's log syncs before StoreLogs returns.
func (n *Net) Group(group uint32, replicaID string, log Durability) *GroupTransport {
	g := &GroupTransport{
		net:      n,
		group:    group,
		replica:  replicaID,
		log:      log,
		consumer: make(chan raft.RPC, consumerQueueLength),
		done:     make(chan struct{}),
	}

	n.mu.Lock()
	n.groups[group] = g
	n.mu.Unlock()
	return g
}

// Attach sets the Raft instance that uses the transport. It reopens a closed transport, so that a replica can restart its
// Raft instance.
func (g *GroupTransport) Attach(r RaftState) {
	g.mu.Lock()
	select {
	case <-g.done:
		g.done = make(chan struct{})
	default:
	}
	g.mu.Unlock()

	g.unreachable.reset()
	g.attached.Store(&r)

	g.net.mu.Lock()
	g.net.groups[g.group] = g
	g.net.mu.Unlock()
}

// state returns the attached Raft instance, or nil.
func (g *GroupTransport) state() RaftState {
	if p := g.attached.Load(); p != nil {
		return *p
	}
	return nil
}

func (g *GroupTransport) closed() <-chan struct{} {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.done
}

// Close implements raft.WithClose, and is called when Raft shuts down. Requests for the replica fail until the next Attach.
func (g *GroupTransport) Close() error {
	g.attached.Store(nil)
	g.net.mu.Lock()
	if g.net.groups[g.group] == g {
		delete(g.net.groups, g.group)
	}
	g.net.mu.Unlock()

	g.mu.Lock()
	defer g.mu.Unlock()

	select {
	case <-g.done:
	default:
		close(g.done)
	}
	return nil
}

// Consumer implements raft.Transport.
func (g *GroupTransport) Consumer() <-chan raft.RPC { return g.consumer }

// LocalAddr implements raft.Transport.
func (g *GroupTransport) LocalAddr() raft.ServerAddress { return raft.ServerAddress(g.replica) }

// EncodePeer implements raft.Transport.
func (g *GroupTransport) EncodePeer(_ raft.ServerID, addr raft.ServerAddress) []byte {
	return []byte(addr)
}

// DecodePeer implements raft.Transport.
func (g *GroupTransport) DecodePeer(b []byte) raft.ServerAddress { return raft.ServerAddress(b) }

// Inject passes a request to the replica's own Raft instance, as if another replica had sent it.
func (g *GroupTransport) Inject(ctx context.Context, request any) error {
	_, err := g.deliver(ctx, request, nil)
	return err
}

// SetHeartbeatHandler implements raft.Transport. It does nothing, because the handler would change Raft's term outside
// of its main loop (hashicorp/raft #695).
func (g *GroupTransport) SetHeartbeatHandler(func(raft.RPC)) {}

// nodeOf returns the node id part of a replica id.
func nodeOf(replica string) string {
	node, _, _ := strings.Cut(replica, "/")
	return node
}

// appendTimeout bounds an append, including the sync on the follower.
const appendTimeout = 10 * time.Second

// start enqueues a request on the appropriate stream without waiting for the response. If deferrable is true, sending may
// be delayed; see queue.pushDeferred.
func (g *GroupTransport) start(target raft.ServerID, request any, deferrable bool) (*call, error) {
	p, err := g.net.peer(nodeOf(string(target)))
	if err != nil {
		return nil, err
	}

	connIndex := controlConn
	if req, ok := request.(*raft.AppendEntriesRequest); ok {
		// A leader that has stepped down keeps sending heartbeats until its last append returns. They would keep the
		// followers from electing a new leader.
		if g.deposed(req.Term) {
			return nil, errNotLeader
		}
		if g.net.cfg.DiskStalled != nil && g.net.cfg.DiskStalled() {
			return nil, errDiskStalled
		}
		if !isHeartbeat(req) {
			connIndex = entryConn
			request = g.capCommitIndex(req)
		}
	}

	k, body := appendRequest(nil, request)
	return p.send(connIndex, &frame{kind: k, group: g.group, to: string(target), from: g.replica, body: body, deferrable: deferrable})
}

// capCommitIndex returns req, or a copy whose commit index is lowered to the leader's durable index. Raft counts the leader
// toward the quorum as soon as StoreLogs returns, so Raft's commit index may cover entries that are not yet on a quorum of
// disks.
func (g *GroupTransport) capCommitIndex(req *raft.AppendEntriesRequest) *raft.AppendEntriesRequest {
	if g.log == nil || inject.On(inject.CountUnsynced) {
		return req
	}

	durable := g.log.Durable()
	if req.LeaderCommitIndex <= durable {
		return req
	}

	capped := *req
	capped.LeaderCommitIndex = durable
	return &capped
}

// whenDurable calls done once the entries that response acknowledges are on disk, or immediately if it acknowledges none.
func (g *GroupTransport) whenDurable(request, response any, done func(error)) {
	req, isAppend := request.(*raft.AppendEntriesRequest)
	if g.log == nil || !isAppend || len(req.Entries) == 0 {
		done(nil)
		return
	}

	if resp, ok := response.(*raft.AppendEntriesResponse); !ok || !resp.Success {
		done(nil)
		return
	}

	g.log.When(req.Entries[len(req.Entries)-1].Index, done)
}

// roundTrip sends a request, waits up to timeout, and decodes the result into response.
func (g *GroupTransport) roundTrip(target raft.ServerID, request, response any, timeout time.Duration) error {
	deferrable := false
	if req, ok := request.(*raft.AppendEntriesRequest); ok && isHeartbeat(req) {
		// Do not delay a heartbeat to an unreachable replica: an append is blocked until the response arrives.
		deferrable = g.unreachable.whenReachable(target, req.Term) == nil
	}

	c, err := g.start(target, request, deferrable)
	if err != nil {
		return err
	}

	body, err := c.wait(timeout, g.net.ctx.Done(), g.closed())
	if err != nil {
		return err
	}
	return decodeResponse(body, response)
}

// AppendEntries implements raft.Transport.
func (g *GroupTransport) AppendEntries(
	id raft.ServerID, _ raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse,
) error {
	if !isHeartbeat(req) {
		return g.append(id, req, resp)
	}

	err := g.roundTrip(id, req, resp, g.net.cfg.Heartbeat)
	g.net.recordContact(nodeOf(string(id)), err)
	if err != nil {
		return err
	}

	g.unreachable.remove(id)
	return nil
}

// maxAppendBytes limits the total size of the entries in one append, unless the append has only one entry. Raft itself
// limits only their number.
const maxAppendBytes = 8 << 20

// append sends a non-pipelined append. A large request is split into smaller appends, which are sent one at a time until
// one fails or is rejected. resp holds the last response received.
func (g *GroupTransport) append(id raft.ServerID, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	if err := g.awaitReachable(id, &raft.AppendEntriesRequest{RPCHeader: req.RPCHeader, Term: req.Term}); err != nil {
		return err
	}

	limit := maxAppendBytes
	learner := g.isLearner(id)
	if learner {
		limit = g.net.snapshotPacer.chunkSize(maxAppendBytes)
	}

	for _, part := range splitAppend(req, limit) {
		if learner {
			g.net.snapshotPacer.wait(g.net.ctx, appendBytes(part))
		}

		if err := g.roundTrip(id, part, resp, appendTimeout); err != nil {
			g.unreachable.add(id, req.Term)
			g.resumeReplication(req.Term, req.PrevLogEntry)
			return err
		}

		if !resp.Success || resp.Term > req.Term {
			return nil
		}
	}

	return nil
}

// isLearner reports whether a replica is a non-voter. Commits never wait for a learner, so its entries can be throttled
// to Config.SnapshotRate.
func (g *GroupTransport) isLearner(id raft.ServerID) bool {
	r, ok := g.state().(interface {
		GetConfiguration() raft.ConfigurationFuture
	})
	if !ok {
		return false
	}

	servers := r.GetConfiguration().Configuration().Servers
	return slices.ContainsFunc(servers, func(s raft.Server) bool { return s.ID == id && s.Suffrage != raft.Voter })
}

// splitAppend splits req into consecutive, valid appends of at most limit bytes each. An entry larger than limit is sent in
// an append of its own.
func splitAppend(req *raft.AppendEntriesRequest, limit int) []*raft.AppendEntriesRequest {
	var parts []*raft.AppendEntriesRequest
	rest := *req
	size := 0
	for i := 0; i < len(rest.Entries); i++ {
		n := logEntryBytes(rest.Entries[i])
		if i > 0 && size+n > limit {
			part := rest
			last := rest.Entries[i-1]
			part.Entries = rest.Entries[:i:i]
			// Cap the commit index at this part's last entry: after it, the follower's log may still have an earlier leader's entries.
			part.LeaderCommitIndex = min(req.LeaderCommitIndex, last.Index)
			parts = append(parts, &part)

			// Continue with the remainder, whose first entry is the one that did not fit.
			rest.Entries = rest.Entries[i:]
			rest.PrevLogEntry = last.Index
			rest.PrevLogTerm = last.Term
			i = 0
			size = 0
		}
		size += n
	}

	return append(parts, &rest)
}

// logEntryOverhead approximates the encoded size in bytes of an entry's fields other than Data and Extensions.
const logEntryOverhead = 48

// logEntryBytes returns the approximate encoded size of an entry.
func logEntryBytes(l *raft.Log) int { return len(l.Data) + len(l.Extensions) + logEntryOverhead }

// appendBytes returns the approximate encoded size of the entries in req.
func appendBytes(req *raft.AppendEntriesRequest) int {
	size := 0
	for _, l := range req.Entries {
		size += logEntryBytes(l)
	}
	return size
}

// RequestVote implements raft.Transport.
func (g *GroupTransport) RequestVote(
	id raft.ServerID, _ raft.ServerAddress, req *raft.RequestVoteRequest, resp *raft.RequestVoteResponse,
) error {
	return g.roundTrip(id, req, resp, g.net.cfg.Election)
}

// RequestPreVote implements raft.WithPreVote.
func (g *GroupTransport) RequestPreVote(
	id raft.ServerID, _ raft.ServerAddress, req *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse,
) error {
	return g.roundTrip(id, req, resp, g.net.cfg.Election)
}

// TimeoutNow implements raft.Transport.
func (g *GroupTransport) TimeoutNow(
	id raft.ServerID, _ raft.ServerAddress, req *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse,
) error {
	return g.roundTrip(id, req, resp, g.net.cfg.Election)
}
