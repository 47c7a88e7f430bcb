package raftnet

import (
	"cmp"
	"context"
	"crypto/ed25519"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"runtime"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/go-hclog"
	"github.com/hashicorp/raft"
	"google.golang.org/grpc"

	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
)

// addressBook has the addresses and keys of nodes.
type addressBook struct {
	mu      sync.Mutex
	addrs   map[string]string
	keys    map[string]string
	removed map[string]bool
	// memListeners has the listeners of nodes that are connected inside the process, for tests with synctest. It is nil for
	// TCP.
	memListeners map[string]*memnet.Listener
}

// inProcessAddressBook returns an addressBook for nodes that are connected inside the process, for tests with synctest.
func inProcessAddressBook() *addressBook {
	return &addressBook{addrs: make(map[string]string), memListeners: make(map[string]*memnet.Listener)}
}

func (b *addressBook) listen(t *testing.T, id string) net.Listener {
	t.Helper()
	if b.memListeners == nil {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		b.set(id, lis.Addr().String())
		return lis
	}

	b.set(id, id)
	b.mu.Lock()
	defer b.mu.Unlock()
	b.memListeners[id] = memnet.Listen(1 << 20)
	return b.memListeners[id]
}

func (b *addressBook) dial(ctx context.Context, addr string) (net.Conn, error) {
	b.mu.Lock()
	lis := b.memListeners[addr]
	b.mu.Unlock()

	select {
	case <-time.After(10 * time.Millisecond): // latency of the network
	case <-ctx.Done(): // otherwise the goroutine would outlive its test
		return nil, ctx.Err()
	}
	return lis.DialContext(ctx)
}

func (b *addressBook) keyOf(id string) (string, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.keys[id], b.keys[id] != "" && !b.removed[id]
}

// newKey creates a node's key and adds it to the book.
func (b *addressBook) newKey(t *testing.T, id string) ed25519.PrivateKey {
	t.Helper()
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}

	b.mu.Lock()
	defer b.mu.Unlock()

	if b.keys == nil {
		b.keys = make(map[string]string)
		b.removed = make(map[string]bool)
	}

	b.keys[id] = EncodePublicKey(public)
	return private
}

func (b *addressBook) find(id string) (string, bool) {
	b.mu.Lock()
	defer b.mu.Unlock()
	a, ok := b.addrs[id]
	return a, ok
}

func (b *addressBook) set(id, addr string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.addrs[id] = addr
}

type node struct {
	*Net
	server *grpc.Server
	served sync.WaitGroup
	raft   *raft.Raft
	fsm    *recordingFSM
	disk   *disk         // nil for a disk that never hangs
	commit time.Duration // Raft's commit timeout; 0 means 20 ms
	logs   *raft.InmemStore
	snaps  *raft.InmemSnapshotStore
}

func (n *node) close() {
	if n.raft != nil {
		_ = n.raft.Shutdown().Error()
	}
	n.server.Stop()
	n.Net.Close()
	n.served.Wait()
}

func startNode(t *testing.T, b *addressBook, id string, cfg Config) *node {
	t.Helper()
	cfg.NodeID, cfg.Resolve, cfg.Logger = id, b.find, slog.New(slog.DiscardHandler)
	if cfg.Key == nil {
		cfg.Key = b.newKey(t, id)
	}

	cfg.KeyOf = b.keyOf
	cfg.Heartbeat = cmp.Or(cfg.Heartbeat, 300*time.Millisecond)
	if cfg.ClusterID == nil {
		cfg.ClusterID = func() string { return "one" }
	}
	if b.memListeners != nil {
		cfg.Dial = b.dial
	}

	lis := b.listen(t, id)
	cfg.Addr, _ = b.find(id)
	n := &node{Net: New(cfg)}
	n.server = grpc.NewServer(n.ServerOptions()...)
	n.Register(n.server)
	n.served.Go(func() { _ = n.server.Serve(lis) })
	return n
}

// recordingFSM is a state machine that stores the data of all entries, in order.
type recordingFSM struct {
	mu   sync.Mutex
	list []string
}

func (w *recordingFSM) Apply(l *raft.Log) any {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.list = append(w.list, string(l.Data))
	return len(w.list)
}

// equal reports whether w and other have applied the same entries.
func (w *recordingFSM) equal(other *recordingFSM) bool {
	other.mu.Lock()
	list := slices.Clone(other.list)
	other.mu.Unlock()
	w.mu.Lock()
	defer w.mu.Unlock()
	return slices.Equal(w.list, list)
}

func (w *recordingFSM) text() string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return strings.Join(w.list, ",")
}

func (w *recordingFSM) Snapshot() (raft.FSMSnapshot, error) { return snapshotOf(w.text()), nil }

func (w *recordingFSM) Restore(r io.ReadCloser) error {
	b, err := io.ReadAll(r)
	if err != nil {
		return err
	}

	w.mu.Lock()
	defer w.mu.Unlock()
	w.list = strings.Split(string(b), ",")
	return r.Close()
}

type snapshotOf string

func (s snapshotOf) Persist(sink raft.SnapshotSink) error {
	if _, err := sink.Write([]byte(s)); err != nil {
		return err
	}
	return sink.Close()
}
func (s snapshotOf) Release() {}

const (
	group            = 7
	maxAppendEntries = 64 // the default of both raft.Config and Config
)

func (n *node) startRaft(t *testing.T, bootstrap ...string) {
	t.Helper()
	if n.logs == nil {
		n.logs, n.snaps, n.fsm = raft.NewInmemStore(), raft.NewInmemSnapshotStore(), &recordingFSM{}
	}

	replica := n.cfg.NodeID + "/1"
	c := raft.DefaultConfig()
	c.LocalID, c.Logger = raft.ServerID(replica), hclog.NewNullLogger()
	c.HeartbeatTimeout = 300 * time.Millisecond
	c.ElectionTimeout = 300 * time.Millisecond
	c.LeaderLeaseTimeout = 300 * time.Millisecond
	c.CommitTimeout = cmp.Or(n.commit, 20*time.Millisecond)
	c.TrailingLogs = 5
	c.SnapshotThreshold = 1 << 40
	tr := n.Group(group, replica, nil)

	tr.ProposeNoop = func() { tr.state().(*raft.Raft).Barrier(0) }
	if len(bootstrap) > 0 {
		var servers []raft.Server
		for _, id := range bootstrap {
			servers = append(servers, raft.Server{ID: raft.ServerID(id + "/1"), Address: raft.ServerAddress(id + "/1")})
		}
		if err := raft.BootstrapCluster(c, n.logs, n.logs, n.snaps, tr, raft.Configuration{Servers: servers}); err != nil {
			t.Fatal(err)
		}
	}

	logs := raft.LogStore(n.logs)
	if n.disk != nil {
		logs = hangingLogStore{n.logs, n.disk}
	}

	r, err := raft.NewRaft(c, n.fsm, logs, n.logs, n.snaps, tr)
	if err != nil {
		t.Fatal(err)
	}

	tr.Attach(r)
	n.raft = r
}

// eventually waits until ok returns true. The timeout is long, because the machine may be busy.
func eventually(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(2 * time.Minute); !ok(); {
		if time.Now().After(end) {
			t.Fatalf("timeout while waiting for: %s", what)
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func leader(t *testing.T, nodes ...*node) *node {
	t.Helper()
	var found *node
	eventually(t, "a leader", func() bool {
		for _, n := range nodes {
			if n.raft.State() == raft.Leader {
				found = n
				return true
			}
		}
		return false
	})
	return found
}

func TestGroupSurvivesLossOfLeader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		before := runtime.NumGoroutine()
		b := inProcessAddressBook()
		nodes := map[string]*node{}
		for _, id := range []string{"a", "b", "c"} {
			nodes[id] = startNode(t, b, id, Config{})
		}
		for _, n := range nodes {
			n.startRaft(t, "a", "b", "c")
		}
		l := leader(t, nodes["a"], nodes["b"], nodes["c"])
		var want []string
		apply := func(n *node, count int) {
			t.Helper()
			var futures []raft.ApplyFuture
			for range count {
				want = append(want, fmt.Sprint(len(want)))
				futures = append(futures, n.raft.Apply([]byte(want[len(want)-1]), 5*time.Second))
			}

			for _, f := range futures {
				if err := f.Error(); err != nil {
					t.Fatal(err)
				}
			}
		}
		apply(l, 1000)
		var alive []*node
		for _, n := range nodes {
			if n != l {
				alive = append(alive, n)
			}
		}
		l.close()
		l2 := leader(t, alive...)
		apply(l2, 500)

		// The old leader comes back. The entries that it missed have been compacted away, so it gets a snapshot.
		if err := l2.raft.Snapshot().Error(); err != nil {
			t.Fatal(err)
		}
		back := startNode(t, b, l.cfg.NodeID, Config{})
		back.startRaft(t)
		eventually(t, "the returned node has everything", func() bool { return back.fsm.text() == strings.Join(want, ",") })
		for _, n := range alive {
			eventually(t, "all nodes agree", func() bool { return n.fsm.text() == strings.Join(want, ",") })
		}

		follower := alive[0]
		if follower == l2 {
			follower = alive[1]
		}
		terms, err := l2.ConfirmTerms(t.Context(), follower.cfg.NodeID, []TermQuery{
			{Group: group, Replica: follower.cfg.NodeID + "/1"}, {Group: group, Replica: follower.cfg.NodeID + "/2"}, {Group: 99, Replica: "x/1"},
		})
		if err != nil || terms[0] != l2.raft.CurrentTerm() || terms[1] != 0 || terms[2] != 0 {
			t.Fatalf("got terms %v, error %v; want %d, 0 and 0", terms, err, l2.raft.CurrentTerm())
		}
		if at, ok := l2.PeerTime(follower.cfg.NodeID); !ok || time.Until(at).Abs() > time.Second {
			t.Fatalf("got clock %v, want the local time", at)
		}
		back.close()
		for _, n := range alive {
			n.close()
		}
		eventually(t, "all goroutines end", func() bool { return runtime.NumGoroutine() <= before+2 })
	})
}

func TestCalls(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{ClusterID: func() string { return "one" }})
	c := startNode(t, b, "c", Config{ClusterID: func() string { return "two" }})
	d := startNode(t, b, "d", Config{ClusterID: func() string { return "one" }})
	defer a.close()
	defer c.close()
	defer d.close()

	echo := func(_ context.Context, from string, req []byte) ([]byte, error) {
		if len(req) == 0 {
			return nil, errors.New("nothing to say")
		}
		return append([]byte(from+":"), req...), nil
	}

	hang := func(ctx context.Context, _ string, _ []byte) ([]byte, error) {
		<-ctx.Done()
		return nil, ctx.Err()
	}

	for _, n := range []*node{a, c, d} {
		n.Handle("echo", echo)
		n.Handle("hang", hang)
	}

	for _, target := range []string{"a", "d"} { // the node itself and another one
		if got, err := a.Call(t.Context(), target, "echo", []byte("hi")); err != nil || string(got) != "a:hi" {
			t.Errorf("call %s: got %q, error %v; want a:hi", target, got, err)
		}
		if _, err := a.Call(t.Context(), target, "echo", nil); err == nil || !strings.Contains(err.Error(), "nothing to say") || errors.Is(err, ErrUnreachable) {
			t.Errorf("call %s with a failing handler: got error %v, want that of the handler", target, err)
		}
		if _, err := a.Call(t.Context(), target, "nothing", nil); err == nil {
			t.Errorf("call %s with an unknown method: got no error", target)
		}

		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		if _, err := a.Call(ctx, target, "hang", nil); err == nil {
			t.Errorf("call %s with a hanging handler: got no error", target)
		}
		cancel()
	}

	if _, err := a.Call(t.Context(), "c", "echo", []byte("hi")); err == nil || !strings.Contains(err.Error(), "rejected") {
		t.Errorf("node of another cluster: got error %v, want a rejection", err)
	}
	if _, err := a.Call(t.Context(), "nobody", "echo", nil); !errors.Is(err, ErrNoAddress) {
		t.Errorf("unknown node: got error %v, want ErrNoAddress", err)
	}

	d.close()
	ctx, cancel := context.WithTimeout(t.Context(), time.Second)
	defer cancel()

	if _, err := a.Call(ctx, "d", "echo", []byte("hi")); !errors.Is(err, ErrUnreachable) {
		t.Errorf("stopped node: got error %v, want ErrUnreachable", err)
	}
}

type fixedState struct{ term, last uint64 }

func (s fixedState) CurrentTerm() uint64 { return s.term }
func (s fixedState) LastIndex() uint64   { return s.last }

// hashicorp/raft #695: the library's handler for heartbeats changes the term outside of the main loop. So it must never
// be called, and a heartbeat with a newer term must wait for the main loop.
func TestRaft695HeartbeatsDoNotBypassMainLoop(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()
	defer c.close()

	from := a.Group(group, "a/1", nil)
	to := c.Group(group, "c/1", nil)
	to.Attach(fixedState{term: 5, last: 40})
	var called atomic.Int32
	to.SetHeartbeatHandler(func(raft.RPC) { called.Add(1) })

	beat := func(term uint64) {
		t.Helper()
		var resp raft.AppendEntriesResponse
		err := from.AppendEntries("c/1", "c/1", &raft.AppendEntriesRequest{RPCHeader: header, Term: term}, &resp)
		if err != nil || resp.Term != max(term, 5) {
			t.Errorf("heartbeat of term %d: got %+v, error %v; want term %d", term, resp, err, max(term, 5))
		}
	}

	beat(4)
	beat(5)

	var seen atomic.Bool
	loop := make(chan struct{})
	go func() { // acts as the main loop
		defer close(loop)
		for range 2 { // the heartbeats of terms 5 and 6
			if rpc := <-to.Consumer(); rpc.Command.(*raft.AppendEntriesRequest).Term == 6 {
				seen.Store(true)
				rpc.Respond(&raft.AppendEntriesResponse{RPCHeader: header, Term: 6, Success: true}, nil)
			}
		}
	}()

	beat(6)
	if !seen.Load() {
		t.Fatal("the heartbeat with a newer term was acknowledged without the main loop")
	}

	<-loop
	if n := called.Load(); n != 0 {
		t.Errorf("the library's handler was called %d times, want 0", n)
	}
}

// A heartbeat of the current term is acknowledged while the main loop is busy, but only if the loop will get it later.
func TestHeartbeatIsAcknowledgedOnlyIfMainLoopGetsIt(t *testing.T) {
	n := New(Config{NodeID: "a", Resolve: (&addressBook{}).find, Logger: slog.New(slog.DiscardHandler)})
	defer n.Close()

	g := n.Group(group, "a/1", nil)
	beat := &raft.AppendEntriesRequest{RPCHeader: header, Term: 5}
	if g.respondToHeartbeat(beat) != nil {
		t.Fatal("before Attach: got a response")
	}

	g.Attach(fixedState{term: 5, last: 40})
	for i := range consumerQueueLength {
		if resp := g.respondToHeartbeat(beat); resp == nil || !resp.Success || resp.Term != 5 || resp.LastLog != 40 {
			t.Fatalf("heartbeat %d: got %+v, want success", i, resp)
		}
	}

	if resp := g.respondToHeartbeat(beat); resp != nil {
		t.Fatalf("main loop's queue is full: got %+v, want no response", resp)
	}
	if resp := g.respondToHeartbeat(&raft.AppendEntriesRequest{Term: 4}); resp == nil || resp.Success || resp.Term != 5 {
		t.Fatalf("older term: got %+v, want a rejection with term 5", resp)
	}
	if resp := g.respondToHeartbeat(&raft.AppendEntriesRequest{Term: 6}); resp != nil {
		t.Fatalf("newer term: got %+v, want no response", resp)
	}

	for range consumerQueueLength {
		if rpc := <-g.Consumer(); rpc.Command != any(beat) {
			t.Fatal("the main loop did not get the heartbeat")
		}
	}

	if isHeartbeat(&raft.AppendEntriesRequest{LeaderCommitIndex: 1}) || isHeartbeat(&raft.AppendEntriesRequest{PrevLogEntry: 1}) {
		t.Fatal("isHeartbeat returns true for an append with a commit index or log position")
	}
}

func TestRaft503NodeWithStalledDiskSendsNoAppends(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{DiskStalled: func() bool { return true }})
	defer a.close()

	for name, req := range map[string]*raft.AppendEntriesRequest{
		"a heartbeat":      {Term: 1},
		"the commit index": {Term: 1, PrevLogEntry: 4, PrevLogTerm: 1, LeaderCommitIndex: 4},
		"entries":          appendOf(1, 10),
	} {
		g := a.Group(group, "a/1", nil)
		if err := g.AppendEntries("b/1", "b/1", req, &raft.AppendEntriesResponse{}); !errors.Is(err, errDiskStalled) {
			t.Errorf("%s: got error %v, want errDiskStalled", name, err)
		}

		p, err := g.AppendEntriesPipeline("b/1", "b/1")
		if err != nil {
			t.Fatal(err)
		}

		if _, err := p.AppendEntries(req, &raft.AppendEntriesResponse{}); !errors.Is(err, errDiskStalled) {
			t.Errorf("%s in a pipeline: got error %v, want errDiskStalled", name, err)
		}
		if err := p.Close(); err != nil {
			t.Error(err)
		}
	}
}

// The follower does not respond and then closes the connection. The blocked append must fail, and the pipeline must not
// deliver a future to Raft.
func TestPipelineClosesWhenConnectionBreaks(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()

	c.Group(group, "c/1", nil).Attach(fixedState{term: 1}) // nothing reads its Consumer
	p, err := a.Group(group, "a/1", nil).AppendEntriesPipeline("c/1", "c/1")
	if err != nil {
		t.Fatal(err)
	}

	req := &raft.AppendEntriesRequest{RPCHeader: header, Term: 1, PrevLogEntry: 1}
	for range pipelineDepth {
		if _, err := p.AppendEntries(req, &raft.AppendEntriesResponse{}); err != nil {
			t.Fatal(err)
		}
	}

	blocked := make(chan error, 1)
	go func() {
		_, err := p.AppendEntries(req, &raft.AppendEntriesResponse{})
		blocked <- err
	}()

	c.close()
	select {
	case err := <-blocked:
		if err == nil {
			t.Fatal("got no error from the append")
		}
	case <-time.After(time.Minute):
		t.Fatal("the append still blocks")
	}

	select {
	case f := <-p.Consumer():
		t.Fatalf("got the future of a failed append: %+v", f.Response())
	default:
	}

	if err := p.Close(); err != nil {
		t.Fatal(err)
	}
}

func TestRequestsForOldReplicaAreRejected(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()
	defer c.close()

	c.Group(group, "c/2", nil).Attach(fixedState{term: 1})
	g := a.Group(group, "a/1", nil)
	err := g.RequestVote("c/1", "c/1", &raft.RequestVoteRequest{RPCHeader: header, Term: 9}, &raft.RequestVoteResponse{})
	if err == nil || !strings.Contains(err.Error(), errNoReplica.Error()) {
		t.Fatalf("vote request: got error %v, want %v", err, errNoReplica)
	}

	err = g.InstallSnapshot("c/1", "c/1", &raft.InstallSnapshotRequest{RPCHeader: header, Term: 9}, &raft.InstallSnapshotResponse{}, strings.NewReader(""))
	if err == nil || !strings.Contains(err.Error(), errNoReplica.Error()) {
		t.Fatalf("snapshot: got error %v, want %v", err, errNoReplica)
	}
}
