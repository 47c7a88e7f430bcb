package shard

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/raftlog"
	"github.com/holdfastdb/holdfast/storage/wire"
)

// The tests run real Raft and real Pebble, on in-memory file systems and in virtual time: each test is a
// testing/synctest bubble. The state machine stores a single number, the sum, and each command adds to it.

const (
	sumType = 9
	opAdd   = 1
	opRead  = 64
)

type number uint64

func (n *number) Append(dst []byte) []byte { return binary.AppendUvarint(dst, uint64(*n)) }

func (n *number) Decode(b []byte) error {
	d := wire.NewDecoder(b)
	*n = number(d.Uvarint())
	return d.Finish("number")
}

func sumKey() []byte { return []byte("sum") }

func sums() fsm.Type {
	decode := func(b []byte, err error) (*number, error) {
		n := new(number)
		if errors.Is(err, kv.ErrNotFound) {
			return n, nil
		}
		if err == nil {
			err = n.Decode(b)
		}
		return n, err
	}

	return fsm.Type{ID: sumType, Name: "sum", Ops: []fsm.Op{
		fsm.Command(opAdd, "add", func(tx *fsm.Tx, req *number) (*number, error) {
			n, err := decode(tx.Get(sumKey()))
			if err != nil {
				return nil, err
			}

			*n += *req
			tx.Set(sumKey(), n.Append(nil))
			return n, nil
		}),
		fsm.QueryOp(opRead, "read", func(v *fsm.View, _ *number) (*number, error) { return decode(v.Get(sumKey())) }),
	}}
}

func call(op uint8, n number) fsm.Call {
	return fsm.Call{Type: sumType, Op: op, Body: n.Append(nil)}
}

// network connects the replicas of a test and can cut each of them off.
type network struct {
	mu    sync.Mutex
	links map[raft.ServerID]*link
}

// link is one replica's Raft transport.
type link struct {
	*raft.InmemTransport
	net *network
	id  raft.ServerID

	mu   sync.Mutex
	held chan struct{} // if set, responses to appends wait for a receive from it
	seen int           // number of responses that were blocked on held
	cut  bool
	late map[raft.ServerID]chan struct{} // by target: appends with entries wait until the channel is closed
}

var errCut = errors.New("the link is cut")

func (l *link) isCutFrom(peer raft.ServerID) bool {
	l.net.mu.Lock()
	other := l.net.links[peer]
	l.net.mu.Unlock()

	if other == nil {
		return true
	}

	for _, x := range []*link{l, other} {
		x.mu.Lock()
		cut := x.cut
		x.mu.Unlock()
		if cut {
			return true
		}
	}
	return false
}

// AppendEntriesPipeline makes Raft send one request at a time, so that tests can hold it back.
func (l *link) AppendEntriesPipeline(raft.ServerID, raft.ServerAddress) (raft.AppendPipeline, error) {
	return nil, raft.ErrPipelineReplicationNotSupported
}

func (l *link) AppendEntries(id raft.ServerID, a raft.ServerAddress, req *raft.AppendEntriesRequest, resp *raft.AppendEntriesResponse) error {
	if l.isCutFrom(id) {
		return errCut
	}

	l.mu.Lock()
	late := l.late[id]
	l.mu.Unlock()

	if late != nil && len(req.Entries) > 0 {
		<-late
	}
	if err := l.InmemTransport.AppendEntries(id, a, req, resp); err != nil {
		return err
	}

	l.mu.Lock()
	held := l.held
	if held != nil {
		l.seen++
	}
	l.mu.Unlock()

	if held != nil {
		<-held
	}
	return nil
}

func (l *link) RequestVote(id raft.ServerID, a raft.ServerAddress, req *raft.RequestVoteRequest, resp *raft.RequestVoteResponse) error {
	if l.isCutFrom(id) {
		return errCut
	}
	return l.InmemTransport.RequestVote(id, a, req, resp)
}

func (l *link) RequestPreVote(id raft.ServerID, a raft.ServerAddress, req *raft.RequestPreVoteRequest, resp *raft.RequestPreVoteResponse) error {
	if l.isCutFrom(id) {
		return errCut
	}
	return l.InmemTransport.RequestPreVote(id, a, req, resp)
}

func (l *link) InstallSnapshot(id raft.ServerID, a raft.ServerAddress, req *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader) error {
	if l.isCutFrom(id) {
		return errCut
	}
	return l.InmemTransport.InstallSnapshot(id, a, req, resp, data)
}

func (l *link) TimeoutNow(id raft.ServerID, a raft.ServerAddress, req *raft.TimeoutNowRequest, resp *raft.TimeoutNowResponse) error {
	if l.isCutFrom(id) {
		return errCut
	}
	return l.InmemTransport.TimeoutNow(id, a, req, resp)
}

// SetHeartbeatHandler is called by each new Raft instance. The previous instance closed the transport, so this reconnects
// it: the real transport also remains usable after Close.
func (l *link) SetHeartbeatHandler(handle func(raft.RPC)) {
	l.InmemTransport.SetHeartbeatHandler(handle)
	l.net.mu.Lock()
	defer l.net.mu.Unlock()
	for id, other := range l.net.links {
		l.Connect(raft.ServerAddress(id), other.InmemTransport)
	}
}

func (l *link) setCut(cut bool) {
	l.mu.Lock()
	l.cut = cut
	l.mu.Unlock()
}

// replica is a replica of the group on its own node.
type replica struct {
	*Group
	serving sync.RWMutex
	stopped bool
	// reachable points to the same Group, for other replicas' goroutines, which may read it while start replaces the embedded field.
	// It is nil while the replica is stopped.
	reachable atomic.Pointer[Group]

	t      *testing.T
	c      *cluster
	id     raft.ServerID
	fs     *vfs.MemFS
	timing Timing
	link   *link
	engine *storage.Engine
	logs   *raftlog.Store
	log    raftlog.Log
	full   atomic.Bool  // whether its disk is full
	skew   atomic.Int64 // offset of its clock in nanoseconds; the clock counts as wrong unless this is 0

	delay atomic.Int64 // latency of each write to the Raft log, in nanoseconds

	stalled  atomic.Bool  // whether its disk is reported as stalled
	buggy    atomic.Bool  // see traps
	attached atomic.Int32 // number of Raft instances started so far
}

type cluster struct {
	t        *testing.T
	trailing uint64
	net      *network
	replicas []*replica
	// confirm, if set, replaces the term check with the other replicas.
	confirm func(r *replica, ctx context.Context, check TermCheck) error
	// fatal, if set, gets the fatal errors of replicas. Otherwise they fail the test.
	fatal func(r *replica, err error)
}

// newCluster starts a group with one voter for each timing.
func newCluster(t *testing.T, timing ...Timing) *cluster { return newClusterWithLogs(t, 0, timing...) }

// newClusterWithLogs is newCluster with logs that keep the given number of entries behind a snapshot; 0 means the
// default.
func newClusterWithLogs(t *testing.T, trailing uint64, timing ...Timing) *cluster {
	c := &cluster{t: t, trailing: trailing, net: &network{links: make(map[raft.ServerID]*link)}}
	for i, x := range timing {
		r := &replica{t: t, c: c, id: raft.ServerID(fmt.Sprintf("r%d", i+1)), fs: vfs.NewCrashableMem(), timing: x}
		c.replicas = append(c.replicas, r)
		r.start()
	}

	for _, r := range c.replicas[1:] {
		for _, add := range []func(context.Context, string) error{c.replicas[0].AddLearner, c.replicas[0].Promote} {
			c.eventually("add "+string(r.id), func() bool {
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				return add(ctx, string(r.id)) == nil
			})
		}
	}

	return c
}

func (r *replica) start() {
	r.t.Helper()
	must := func(err error) {
		r.t.Helper()
		if err != nil {
			r.t.Fatalf("%s: %v", r.id, err)
		}
	}

	registry, err := fsm.New(sums(), r.traps())
	must(err)

	fatal := func(err error) {
		if r.c.fatal != nil {
			r.c.fatal(r, err)
			return
		}
		r.t.Errorf("%s failed: %v", r.id, err)
	}

	r.engine, err = storage.Open(storage.Options{FS: r.fs, Dir: "state", MemTableBytes: 1 << 20, OnFatal: fatal})
	must(err)
	r.logs, err = raftlog.Open(raftlog.Options{FS: r.fs, Dir: "raft", OnFatal: fatal})
	must(err)
	r.log, err = r.logs.Open(1)
	must(err)

	_, transport := raft.NewInmemTransport(raft.ServerAddress(r.id))
	r.link = &link{InmemTransport: transport, net: r.c.net, id: r.id}

	r.c.net.mu.Lock()
	r.c.net.links[r.id] = r.link

	for _, other := range r.c.net.links {
		other.Connect(raft.ServerAddress(r.id), transport)
		transport.Connect(raft.ServerAddress(other.id), other.InmemTransport)
	}

	r.c.net.mu.Unlock()

	r.Group, err = Open(Config{
		Group: 1, ReplicaID: string(r.id), Registry: registry, State: r.engine.Shard(1), Sync: r.engine.Sync, Log: slowLog{r.log, r},
		Transport: r.link, Timing: r.timing, TrailingEntries: r.c.trailing, Bootstrap: r.id == "r1", Logger: slog.New(slog.DiscardHandler), OnFatal: fatal,
		Attach:         func(*raft.Raft) { r.attached.Add(1) },
		Clock:          func() time.Time { return time.Now().Add(time.Duration(r.skew.Load())) },
		ClockSkewed:    func() bool { return r.skew.Load() != 0 },
		DiskFull:       r.full.Load,
		DiskStalled:    r.stalled.Load,
		QuorumDiskFull: func() bool { return false },
		FetchStatus:    func(_ context.Context, ids []string) map[string]Status { return r.c.fetchStatuses(ids) },
		CanLead: func(_ context.Context, id string) bool {
			status, responded := r.c.fetchStatuses([]string{id})[id]
			return status.Halted == nil && (responded || r.Halted() == nil) // other tests try transfers to silent replicas
		},
		FetchState: func(_ context.Context, id string, req StateRequest, w io.Writer) error {
			i := slices.IndexFunc(r.c.replicas, func(other *replica) bool { return string(other.id) == id })
			source := r.c.replicas[i]

			source.serving.RLock()
			defer source.serving.RUnlock()

			if source.stopped {
				return errCut
			}
			return source.SendState(req, w)
		},
		ConfirmTerm: func(ctx context.Context, check TermCheck) error {
			if r.c.confirm != nil {
				return r.c.confirm(r, ctx, check)
			}
			return r.c.confirmTerm(check)
		},
	})

	must(err)
	r.setStopped(false)
	r.reachable.Store(r.Group)
}

// setStopped sets the stopped flag after in-flight FetchState requests have finished, as a node does before it closes its
// storage.
func (r *replica) setStopped(stopped bool) {
	r.serving.Lock()
	defer r.serving.Unlock()
	r.stopped = stopped
}

// slowLog is a replica's log on a slow disk.
type slowLog struct {
	raftlog.Log
	r *replica
}

func (l slowLog) StoreLogs(logs []*raft.Log) error {
	time.Sleep(time.Duration(l.r.delay.Load()))
	return l.Log.StoreLogs(logs)
}

func (l slowLog) StoreLog(entry *raft.Log) error { return l.StoreLogs([]*raft.Log{entry}) }

// confirmTerm asks the replicas for their terms. It reaches even replicas that are cut off, because the tests check the
// result of a read, not its availability.
func (c *cluster) confirmTerm(check TermCheck) error {
	same := 0
	for _, r := range c.replicas {
		g := r.reachable.Load()
		if g == nil {
			continue
		}
		if _, term := g.Leader(); term == check.Term {
			same++
		}
	}

	if same <= len(check.Voters)/2 {
		return errors.New("a newer term is known")
	}
	return nil
}

// fetchStatuses asks the replicas that can be reached for their status.
func (c *cluster) fetchStatuses(ids []string) map[string]Status {
	statuses := make(map[string]Status)
	for _, r := range c.replicas {
		g := r.reachable.Load()
		if g == nil || !slices.Contains(ids, string(r.id)) {
			continue
		}
		if !g.cfg.Transport.(*link).isCutFrom(r.id) {
			statuses[string(r.id)] = Status{Sum: g.StateHash(), Applied: g.Applied().Index, Halted: g.Halted()}
		}
	}
	return statuses
}

func (r *replica) stop() {
	r.t.Helper()
	r.reachable.Store(nil)
	r.setStopped(true)

	err := errors.Join(r.Group.Close(), r.log.Close(), r.logs.Close(), r.engine.Close(), r.link.Close())
	if err != nil {
		r.t.Errorf("stop %s: %v", r.id, err)
	}
}

// powerCut cuts the power of all replicas, so that unsynced data may be lost, and starts them again from what their
// disks have.
func (c *cluster) powerCut(seed uint64) {
	disks := make([]*vfs.MemFS, len(c.replicas))
	for i, r := range c.replicas {
		disks[i] = r.fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 50, RNG: random(seed + uint64(i))})
	}

	c.stop()
	for i, r := range c.replicas {
		r.fs = disks[i]
		r.start()
	}
}

func (c *cluster) stop() {
	for _, r := range c.replicas {
		r.stop()
	}
	time.Sleep(time.Minute) // goroutines that Raft started for a transfer end with their own timeout
}

// eventually waits for up to a minute of virtual time until ok returns true.
func (c *cluster) eventually(what string, ok func() bool) {
	c.t.Helper()
	for range 600 {
		if ok() {
			return
		}
		time.Sleep(100 * time.Millisecond)
	}

	c.t.Fatalf("timed out after a minute waiting for: %s", what)
}

// leader waits until one of the given replicas leads.
func (c *cluster) leader(among ...*replica) (found *replica) {
	c.t.Helper()
	c.eventually("a leader", func() bool {
		for _, r := range among {
			if r.IsLeader() {
				found = r
				return true
			}
		}
		return false
	})
	return found
}

func (c *cluster) others(not *replica) (list []*replica) {
	for _, r := range c.replicas {
		if r != not {
			list = append(list, r)
		}
	}
	return list
}

// frame returns a frame of a client with one command.
func frame(client byte, seq uint64, n number) *fsm.Frame {
	return &fsm.Frame{
		Client: [16]byte{client}, Seq: seq, AckUpTo: seq - 1, Deadline: fsm.Time(time.Now().Add(30 * time.Second).UnixMilli()),
		Calls: []fsm.Call{call(opAdd, n)},
	}
}

// add proposes a frame and returns the resulting sum.
func (r *replica) add(f *fsm.Frame) (number, bool, error) {
	ctx, cancel := context.WithTimeout(r.t.Context(), 5*time.Second)
	defer cancel()

	out, err := r.Propose(ctx, f)
	if err != nil {
		return 0, false, err
	}

	if err := out.Err(); err != nil {
		return 0, false, err
	}

	var n number
	err = errors.Join(out.Results[0].Err(), n.Decode(out.Results[0].Body))
	return n, out.Replayed, err
}

func (r *replica) read() (number, error) {
	ctx, cancel := context.WithTimeout(r.t.Context(), 5*time.Second)
	defer cancel()

	results, _, err := r.Query(ctx, []fsm.Call{call(opRead, 0)})
	if err != nil {
		return 0, err
	}

	var n number
	err = errors.Join(results[0].Err(), n.Decode(results[0].Body))
	return n, err
}
