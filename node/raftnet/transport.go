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

// RaftState has the methods of *raft.Raft that do not wait for its main loop.
type RaftState interface {
	CurrentTerm() uint64
	LastIndex() uint64
}

// Durability says which entries of a replica's log are on disk. It is used for logs that return before that. The
// transport must not confirm entries to other nodes before they are on disk.
type Durability interface {
	// Durable returns an index up to which all entries are on disk.
	Durable() uint64
	// When calls done when an entry is on disk, or with an error if that fails. done must not block.
	When(index uint64, done func(error))
}

// GroupTransport is the raft.Transport of a replica. Addresses are replica ids of the form "<node id>/<generation>".
type GroupTransport struct {
	// NewEntry proposes an entry without effect and does not wait for it: see rest.go. It may be nil, and must be set
	// before Raft starts.
	NewEntry func()

	n        *Net
	group    uint32
	replica  string
	log      Durability // nil if the log waits for the disk
	consumer chan raft.RPC
	attached atomic.Pointer[RaftState]
	silent   silences

	mu   sync.Mutex
	done chan struct{} // closed by Close; Attach replaces it, because a replica can have several Raft instances in succession
}

var (
	_ raft.Transport   = (*GroupTransport)(nil)
	_ raft.WithPreVote = (*GroupTransport)(nil)
	_ raft.WithClose   = (*GroupTransport)(nil)
)

// consumerLength is the number of heartbeats that can be answered while the main loop is busy.
const consumerLength = 64

// Group returns the transport for a replica. It replaces the previous one of the group. Attach must be called when Raft
// has started. log is nil if the replica's log waits for the disk.
func (n *Net) Group(group uint32, replicaID string, log Durability) *GroupTransport {
	g := &GroupTransport{n: n, group: group, replica: replicaID, log: log, consumer: make(chan raft.RPC, consumerLength), done: make(chan struct{})}
	n.mu.Lock()
	n.groups[group] = g
	n.mu.Unlock()
	return g
}

// Attach sets the Raft instance that uses the transport.
func (g *GroupTransport) Attach(r RaftState) {
	g.mu.Lock()
	select {
	case <-g.done:
		g.done = make(chan struct{})
	default:
	}

	g.mu.Unlock()

	g.silent.forget()
	g.attached.Store(&r)

	g.n.mu.Lock()
	g.n.groups[g.group] = g
	g.n.mu.Unlock()
}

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

// Close implements raft.WithClose. raft.Shutdown calls it. After that, requests for the replica fail.
func (g *GroupTransport) Close() error {
	g.attached.Store(nil)
	g.n.mu.Lock()
	if g.n.groups[g.group] == g {
		delete(g.n.groups, g.group)
	}
	g.n.mu.Unlock()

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

func nodeOf(replica string) string {
	node, _, _ := strings.Cut(replica, "/")
	return node
}

// appendTimeout is the timeout of an append, which waits for the follower's disk.
const appendTimeout = 10 * time.Second

// start sends a request. A patient one waits for the next message to its node: see queue.pushPatient.
func (g *GroupTransport) start(target raft.ServerID, request any, patient bool) (*call, error) {
	p, err := g.n.peer(nodeOf(string(target)))
	if err != nil {
		return nil, err
	}

	which := beatConn
	if q, ok := request.(*raft.AppendEntriesRequest); ok {
		// After Raft has stepped down, it still sends heartbeats until its last append ends. These would prevent the
		// followers from electing a new leader.
		if g.deposed(q.Term) {
			return nil, errNotLeader
		}
		if g.n.cfg.DiskStalled != nil && g.n.cfg.DiskStalled() {
			return nil, errDiskStalled
		}
		if !isHeartbeat(q) {
			which, request = entryConn, g.committed(q)
		}
	}

	k, body := appendRequest(nil, request)
	return p.send(which, &frame{kind: k, group: g.group, to: string(target), from: g.replica, body: body, patient: patient})
}

// committed returns a request whose commit index is not beyond the leader's own disk. Raft counts the leader for the
// majority as soon as its log has returned, which may be before the entry is on disk.
func (g *GroupTransport) committed(q *raft.AppendEntriesRequest) *raft.AppendEntriesRequest {
	if g.log == nil || inject.On(inject.CountUnsynced) {
		return q
	}

	durable := g.log.Durable()
	if q.LeaderCommitIndex <= durable {
		return q
	}

	less := *q
	less.LeaderCommitIndex = durable
	return &less
}

// stored calls done when the entries that a response confirms are on disk.
func (g *GroupTransport) stored(request, answer any, done func(error)) {
	q, isAppend := request.(*raft.AppendEntriesRequest)
	if g.log == nil || !isAppend || len(q.Entries) == 0 {
		done(nil)
		return
	}

	if a, ok := answer.(*raft.AppendEntriesResponse); !ok || !a.Success {
		done(nil)
		return
	}

	g.log.When(q.Entries[len(q.Entries)-1].Index, done)
}

func (g *GroupTransport) ask(target raft.ServerID, request, answer any, timeout time.Duration) error {
	patient := false
	if q, ok := request.(*raft.AppendEntriesRequest); ok && isHeartbeat(q) {
		patient = g.silent.heard(target, q.Term) == nil // if the replica is silent, an append waits for the response
	}

	c, err := g.start(target, request, patient)
	if err != nil {
		return err
	}

	body, err := c.wait(timeout, g.n.ctx.Done(), g.closed())
	if err != nil {
		return err
	}
	return decodeAnswer(body, answer)
}

// AppendEntries implements raft.Transport.
func (g *GroupTransport) AppendEntries(id raft.ServerID, _ raft.ServerAddress, q *raft.AppendEntriesRequest, a *raft.AppendEntriesResponse) error {
	if !isHeartbeat(q) {
		return g.append(id, q, a)
	}

	err := g.ask(id, q, a, g.n.cfg.Heartbeat)
	g.n.noteAnswer(nodeOf(string(id)), err)
	if err != nil {
		return err
	}

	g.silent.end(id)
	return nil
}

// maxPiece is the maximum size of the entries in a request, in bytes. Only a single entry can be larger. Raft itself
// only limits the number of entries.
const maxPiece = 8 << 20

// append sends a request in pieces that fit into a message, one after the other. Each piece is a valid append. The
// request has succeeded when the last piece has.
func (g *GroupTransport) append(id raft.ServerID, q *raft.AppendEntriesRequest, a *raft.AppendEntriesResponse) error {
	if err := g.awaitSign(id, &raft.AppendEntriesRequest{RPCHeader: q.RPCHeader, Term: q.Term}); err != nil {
		return err
	}

	limit := maxPiece
	learner := g.learner(id)
	if learner {
		limit = g.n.snapshotPacer.chunk(maxPiece)
	}

	for _, piece := range pieces(q, limit) {
		if learner {
			g.n.snapshotPacer.wait(g.n.ctx, appendBytes(piece))
		}

		if err := g.ask(id, piece, a, appendTimeout); err != nil {
			g.silent.begin(id, q.Term)
			g.retry(q.Term, q.PrevLogEntry)
			return err
		}

		if !a.Success || a.Term > q.Term {
			return nil
		}
	}

	return nil
}

// learner reports whether a replica has no vote yet. No commit waits for a learner, so its entries are sent at the rate
// for snapshots.
func (g *GroupTransport) learner(id raft.ServerID) bool {
	r, ok := g.state().(interface {
		GetConfiguration() raft.ConfigurationFuture
	})
	if !ok {
		return false
	}

	servers := r.GetConfiguration().Configuration().Servers
	return slices.ContainsFunc(servers, func(s raft.Server) bool { return s.ID == id && s.Suffrage != raft.Voter })
}

// pieces splits a request, so that only pieces with a single entry have more than limit bytes. The commit index of a
// piece is not beyond its last entry, unless it is the last piece: later entries in the follower's log may be those of
// another leader.
func pieces(q *raft.AppendEntriesRequest, limit int) []*raft.AppendEntriesRequest {
	var list []*raft.AppendEntriesRequest
	rest := *q
	size := 0
	for i := 0; i < len(rest.Entries); i++ {
		n := logBytes(rest.Entries[i])
		if i > 0 && size+n > limit {
			piece := rest
			last := rest.Entries[i-1]
			piece.Entries = rest.Entries[:i:i]
			piece.LeaderCommitIndex = min(q.LeaderCommitIndex, last.Index)
			list = append(list, &piece)
			rest.Entries = rest.Entries[i:]
			rest.PrevLogEntry = last.Index
			rest.PrevLogTerm = last.Term
			i = 0
			size = 0
		}
		size += n
	}

	return append(list, &rest)
}

// logBytes returns the approximate size of an entry in a message.
func logBytes(l *raft.Log) int { return len(l.Data) + len(l.Extensions) + 48 }

func appendBytes(q *raft.AppendEntriesRequest) int {
	size := 0
	for _, l := range q.Entries {
		size += logBytes(l)
	}
	return size
}

// RequestVote implements raft.Transport.
func (g *GroupTransport) RequestVote(id raft.ServerID, _ raft.ServerAddress, q *raft.RequestVoteRequest, a *raft.RequestVoteResponse) error {
	return g.ask(id, q, a, g.n.cfg.Election)
}

// RequestPreVote implements raft.WithPreVote.
func (g *GroupTransport) RequestPreVote(id raft.ServerID, _ raft.ServerAddress, q *raft.RequestPreVoteRequest, a *raft.RequestPreVoteResponse) error {
	return g.ask(id, q, a, g.n.cfg.Election)
}

// TimeoutNow implements raft.Transport.
func (g *GroupTransport) TimeoutNow(id raft.ServerID, _ raft.ServerAddress, q *raft.TimeoutNowRequest, a *raft.TimeoutNowResponse) error {
	return g.ask(id, q, a, g.n.cfg.Election)
}
