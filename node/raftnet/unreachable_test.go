package raftnet

import (
	"context"
	"errors"
	"io"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// The first append fails, so the replica is unreachable and the second append waits.
func TestAppendToUnreachableReplicaWaits(t *testing.T) {
	followerState := RaftState(fixedRoleState{state: raft.Follower})
	newerTermLeader := RaftState(fixedRoleState{fixedState: fixedState{term: 2}, state: raft.Leader})
	appendReq := &raft.AppendEntriesRequest{RPCHeader: header, Term: 1, PrevLogEntry: 1}
	for name, tc := range map[string]struct {
		end  func(n *Net, g *GroupTransport) // called after 700 ms, to interrupt the wait
		want error
		took time.Duration
	}{
		"until the replica responds; then it is sent, and fails without an address": {
			end: func(_ *Net, g *GroupTransport) { g.unreachable.remove("c/1") }, want: ErrNoAddress, took: 700 * time.Millisecond,
		},
		"until its transport is closed": {end: func(_ *Net, g *GroupTransport) { _ = g.Close() }, want: ErrClosed, took: 700 * time.Millisecond},
		"until the network is closed":   {end: func(n *Net, _ *GroupTransport) { n.Close() }, want: ErrClosed, took: 700 * time.Millisecond},
		"until this replica leads in a newer term": {
			end: func(_ *Net, g *GroupTransport) { g.attached.Store(&newerTermLeader) }, want: errNotLeader, took: 750 * time.Millisecond,
		},
		"until this replica is no longer the leader": {
			end: func(_ *Net, g *GroupTransport) { g.attached.Store(&followerState) }, want: errNotLeader, took: 750 * time.Millisecond,
		},
		"until unreachableTimeout":          {end: func(*Net, *GroupTransport) {}, want: errTimeout, took: unreachableTimeout},
		"although another replica responds": {end: func(_ *Net, g *GroupTransport) { g.unreachable.remove("b/1") }, want: errTimeout, took: unreachableTimeout},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				n := New(Config{NodeID: "a", Resolve: func(string) (string, bool) { return "", false }})
				defer n.Close()

				g := n.Group(group, "a/1", nil)
				g.Attach(fixedRoleState{state: raft.Leader})

				begin := time.Now()
				if err := g.AppendEntries("c/1", "c/1", appendReq, &raft.AppendEntriesResponse{}); !errors.Is(err, ErrNoAddress) || time.Since(begin) != 0 {
					t.Fatalf("first append: got error %v after %v, want ErrNoAddress immediately", err, time.Since(begin))
				}

				time.AfterFunc(700*time.Millisecond, func() { tc.end(n, g) })
				err := g.AppendEntries("c/1", "c/1", appendReq, &raft.AppendEntriesResponse{})
				if took := time.Since(begin); !errors.Is(err, tc.want) || took != tc.took {
					t.Errorf("got error %v after %v, want %v after %v", err, took, tc.want, tc.took)
				}
				if errors.Is(tc.want, ErrNoAddress) && g.unreachable.whenReachable("c/1", 1) == nil {
					t.Error("the append failed again, but the replica is not marked as unreachable")
				}
				if g.unreachable.whenReachable("c/1", 2) != nil {
					t.Error("the replica is also unreachable in a newer term")
				}
			})
		})
	}
}

// The snapshot must be closed while the transfer waits for the replica. Once the replica responds, the transfer must fail, so that
// Raft makes a new snapshot.
func TestSnapshotForUnreachableReplicaIsClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := New(Config{NodeID: "a", Resolve: func(string) (string, bool) { return "", false }})
		defer n.Close()

		g := n.Group(group, "a/1", nil)
		g.Attach(fixedRoleState{state: raft.Leader})
		send := func(data io.Reader) error {
			return g.InstallSnapshot("c/1", "c/1", snapshotRequest(1), &raft.InstallSnapshotResponse{}, data)
		}
		if err := send(&closeRecorder{}); !errors.Is(err, ErrNoAddress) {
			t.Fatalf("first snapshot: got error %v, want ErrNoAddress", err)
		}

		data, begin := &closeRecorder{}, time.Now()
		time.AfterFunc(time.Second, func() {
			if !data.closed {
				t.Error("the snapshot is still open while the transfer waits")
			}
			g.unreachable.remove("c/1")
		})

		if err := send(data); !errors.Is(err, errReachableAgain) || time.Since(begin) != time.Second {
			t.Errorf("second snapshot: got error %v after %v, want errReachableAgain after 1s", err, time.Since(begin))
		}
		if data = (&closeRecorder{}); !errors.Is(send(data), ErrNoAddress) || data.closed {
			t.Errorf("third snapshot: it was not sent although the replica responds")
		}
	})
}

// closeRecorder is a snapshot that records whether it was closed.
type closeRecorder struct {
	failingReader
	closed bool
}

func (c *closeRecorder) Close() error {
	c.closed = true
	return nil
}

// The waiting append sends heartbeats itself.
func TestHeartbeatResponseMarksReplicaReachable(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()
	defer c.close()

	from := a.Group(group, "a/1", nil)
	to := c.Group(group, "c/1", nil)
	from.Attach(fixedRoleState{state: raft.Leader})
	to.Attach(fixedState{term: 9, last: 40})

	addr, _ := b.find("c")
	b.set("c", unusedAddress(t))
	if err := from.InstallSnapshot("c/1", "c/1", snapshotRequest(1), &raft.InstallSnapshotResponse{}, failingReader{}); err == nil {
		t.Fatal("got no error for a snapshot to an unused address")
	}

	b.set("c", addr)
	sent := make(chan error, 1)
	go func() {
		sent <- from.AppendEntries("c/1", "c/1", &raft.AppendEntriesRequest{RPCHeader: header, Term: 9, PrevLogEntry: 1}, &raft.AppendEntriesResponse{})
	}()

	if req, ok := (<-to.Consumer()).Command.(*raft.AppendEntriesRequest); !ok || !isHeartbeat(req) || string(req.Addr) != string(header.Addr) {
		t.Errorf("the first request to the unreachable replica is %+v, want a heartbeat", req)
	}

	for { // skip more heartbeats
		rpc := <-to.Consumer()
		if req, ok := rpc.Command.(*raft.AppendEntriesRequest); ok && req.PrevLogEntry == 1 {
			rpc.Respond(&raft.AppendEntriesResponse{Term: 9, Success: true}, nil)
			break
		}
	}

	if err := <-sent; err != nil {
		t.Fatalf("append after the heartbeat was acknowledged: %v", err)
	}
}

// Heartbeats are normally deferred so that they can be batched. One to an unreachable replica must not be, because an
// append is blocked until its response arrives.
func TestHeartbeatToUnreachableReplicaIsSentImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const timeout = 3 * time.Second
		const tick = timeout / ticksPerHeartbeat
		b := inProcessAddressBook()
		a := startNode(t, b, "a", Config{Heartbeat: timeout})
		c := startNode(t, b, "c", Config{})
		defer a.close()
		defer c.close()

		from := a.Group(group, "a/1", nil)
		to := c.Group(group, "c/1", nil)
		from.Attach(fixedRoleState{state: raft.Leader})
		to.Attach(fixedState{term: 9, last: 40})

		beat := func() time.Duration {
			begin := time.Now()
			err := from.AppendEntries("c/1", "c/1", &raft.AppendEntriesRequest{RPCHeader: header, Term: 9}, &raft.AppendEntriesResponse{})
			if err != nil {
				t.Fatal(err)
			}
			return time.Since(begin)
		}

		go acceptAppends(t, to)
		beat() // connects
		from.unreachable.add("c/1", 9)
		if took := beat(); took >= tick {
			t.Errorf("to an unreachable replica: got a response after %v, want less than %v", took, tick)
		}
		if from.unreachable.whenReachable("c/1", 9) != nil {
			t.Error("the replica is still unreachable after it has responded")
		}
		if took := beat(); took < tick {
			t.Errorf("to a reachable replica: got a response after %v, want at least %v", took, tick)
		}
	})
}

// Raft still tries to send heartbeats after it has stepped down. They would prevent the followers from electing a new
// leader.
func TestDeposedLeaderSendsNoAppends(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := inProcessAddressBook()
		a := startNode(t, b, "a", Config{})
		c := startNode(t, b, "c", Config{})
		defer a.close()
		defer c.close()

		from := a.Group(group, "a/1", nil)
		to := c.Group(group, "c/1", nil)
		to.Attach(fixedState{term: 9, last: 40})

		for name, state := range map[string]RaftState{
			"a follower": fixedRoleState{fixedState{term: 9}, raft.Follower}, "a candidate": fixedRoleState{fixedState{term: 9}, raft.Candidate},
			"a leader in a newer term": fixedRoleState{fixedState{term: 10}, raft.Leader},
		} {
			from.Attach(state)
			for what, req := range map[string]*raft.AppendEntriesRequest{
				"a heartbeat": {RPCHeader: header, Term: 9}, "entries": {RPCHeader: header, Term: 9, PrevLogEntry: 1},
			} {
				if err := from.AppendEntries("c/1", "c/1", req, &raft.AppendEntriesResponse{}); !errors.Is(err, errNotLeader) {
					t.Errorf("%s of %s: got error %v, want errNotLeader", what, name, err)
				}
			}
		}

		select {
		case rpc := <-to.Consumer():
			t.Errorf("the follower got a %T", rpc.Command)
		case <-time.After(200 * time.Millisecond): // longer than a heartbeat can be deferred for batching
		}
	})
}

// failingReader is a reader that always fails.
type failingReader struct{}

func (failingReader) Read([]byte) (int, error) { return 0, context.Canceled }

// unusedAddress returns an address at which nothing listens.
func unusedAddress(t *testing.T) string {
	t.Helper()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = lis.Close() }()
	return lis.Addr().String()
}
