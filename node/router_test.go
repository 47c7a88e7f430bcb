package node

import (
	"context"
	"encoding/hex"
	"errors"
	"flag"
	"fmt"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/fsm"
)

// fakeReplica is a group's replica on a fake node.
type fakeReplica struct {
	leading    bool
	leader     string
	overloaded bool
	propose    func(f *fsm.Frame) (fsm.FrameOutcome, error)
}

func (g *fakeReplica) Propose(_ context.Context, f *fsm.Frame) (fsm.FrameOutcome, error) {
	return g.propose(f)
}
func (g *fakeReplica) Query(_ context.Context, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	return []fsm.Result{{Body: calls[0].Body}}, fsm.Applied{Index: 5, Time: 6}, nil
}
func (g *fakeReplica) Leader() (string, uint64) { return g.leader, 1 }
func (g *fakeReplica) IsLeader() bool           { return g.leading }
func (g *fakeReplica) Overloaded() bool         { return g.overloaded }

// fakeNodes connects routers directly. Calls can fail before or after they are served.
type fakeNodes struct {
	routers     map[string]*router
	failBefore  int
	failAfter   int
	frozen      string // a node that accepts calls but does not respond
	callsServed int
}

func (n *fakeNodes) add(id string, g *fakeReplica, hint string) *router {
	r := &router{
		nodeID: id,
		local:  func(uint32) (replica, bool) { return g, g != nil },
		hint:   func(uint32) (string, bool) { return hint, hint != "" },
		replicaHosts: func(uint32) (nodes []string) {
			for node := range n.routers {
				nodes = append(nodes, node)
			}
			return nodes
		},
	}

	r.call = func(ctx context.Context, nodeID, method string, request []byte) ([]byte, error) {
		if method == callRelay {
			return nil, errMalformed // relay_test.go tests relays
		}

		if n.failBefore > 0 {
			n.failBefore--
			return nil, errors.New("connection refused")
		}

		if nodeID == n.frozen {
			<-ctx.Done()
			return nil, ctx.Err()
		}

		n.callsServed++
		serve := n.routers[nodeID].servePropose
		if method == callQuery {
			serve = n.routers[nodeID].serveQuery
		}

		response, err := serve(ctx, request)
		if n.failAfter > 0 {
			n.failAfter--
			return nil, errors.New("connection reset")
		}
		return response, err
	}

	n.routers[id] = r
	return r
}

func echoOutcome(f *fsm.Frame) (fsm.FrameOutcome, error) {
	return fsm.FrameOutcome{Index: 9, Results: []fsm.Result{{Body: f.Calls[0].Body}}}, nil
}

func TestRouterForwardsToLeaderAndRetriesOnlyWhenSafe(t *testing.T) {
	calls := []fsm.Call{{Type: 1, Op: 1, Body: []byte("x")}}
	named := fsm.Frame{Client: [16]byte{1}, Seq: 1, Calls: calls}
	anonymous := fsm.Frame{Calls: calls}
	tests := map[string]struct {
		frame                 fsm.Frame
		failBefore, failAfter int
		rejections            int
		executed              int
		unknown               bool
	}{
		"at once":                         {frame: named, executed: 1},
		"the connection fails before":     {frame: named, failBefore: 2, executed: 1},
		"the response is lost":            {frame: named, failAfter: 1, executed: 2},
		"rejections":                      {frame: named, rejections: 3, executed: 4},
		"anonymous, rejections":           {frame: anonymous, rejections: 3, executed: 4},
		"anonymous, the response is lost": {frame: anonymous, failAfter: 1, executed: 1, unknown: true},
		"anonymous, the connection fails": {frame: anonymous, failBefore: 1, executed: 0, unknown: true},
	}

	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				executed := 0
				nodes := &fakeNodes{routers: map[string]*router{}, failBefore: tt.failBefore, failAfter: tt.failAfter}
				nodes.add("b", &fakeReplica{leading: true, propose: func(f *fsm.Frame) (fsm.FrameOutcome, error) {
					executed++
					if executed <= tt.rejections {
						return fsm.FrameOutcome{}, errNoLeader
					}
					return echoOutcome(f)
				}}, "")

				a := nodes.add("a", &fakeReplica{leader: "b/1"}, "")
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()

				out, err := a.propose(ctx, 1, &tt.frame)
				if tt.unknown != errors.Is(err, fsm.ErrOutcomeUnknown) || (err == nil && string(out.Results[0].Body) != "x") {
					t.Errorf("%+v, %v", out, err)
				}
				if executed != tt.executed {
					t.Errorf("executed %d times, want %d", executed, tt.executed)
				}
			})
		})
	}
}

func TestRouterFindsALeaderThatOnlyGossipKnows(t *testing.T) {
	nodes := &fakeNodes{routers: map[string]*router{}}
	nodes.add("b", &fakeReplica{leading: true, propose: echoOutcome}, "")
	c := nodes.add("c", nil, "b")
	c.local = func(uint32) (replica, bool) { return nil, false }
	out, err := c.propose(t.Context(), 1, &fsm.Frame{Calls: []fsm.Call{{Type: 1, Op: 1, Body: []byte("y")}}})
	if err != nil || out.Index != 9 {
		t.Errorf("%+v, %v", out, err)
	}

	results, applied, err := c.query(t.Context(), 1, []fsm.Call{{Type: 1, Op: 64, Body: []byte("q")}})
	if err != nil || string(results[0].Body) != "q" || applied.Index != 5 || applied.Time != 6 {
		t.Errorf("%+v, %+v, %v", results, applied, err)
	}
}

func TestRouterStopsWithItsContextAndReportsOverloadAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := &fakeNodes{routers: map[string]*router{}}
		full := &fakeReplica{leading: true, propose: func(*fsm.Frame) (fsm.FrameOutcome, error) {
			return fsm.FrameOutcome{}, fsm.ErrOverloaded
		}}
		nodes.add("b", full, "")
		a := nodes.add("a", &fakeReplica{leader: "b/1"}, "")
		begin := time.Now()
		if _, err := a.propose(t.Context(), 1, &fsm.Frame{}); !errors.Is(err, fsm.ErrOverloaded) || time.Since(begin) != 0 {
			t.Errorf("after %v: %v", time.Since(begin), err)
		}

		alone := (&fakeNodes{routers: map[string]*router{}}).add("c", &fakeReplica{}, "")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		_, err := alone.propose(ctx, 1, &fsm.Frame{Client: [16]byte{1}, Seq: 1})
		if !errors.Is(err, errNoLeader) || !errors.Is(err, context.DeadlineExceeded) || errors.Is(err, fsm.ErrOutcomeUnknown) {
			t.Errorf("no leader: %v", err)
		}
	})
}

// A leader with a full disk hands over to a node with free space, which takes a moment. If there is no such node, the
// caller gets the error.
func TestRouterRetriesBrieflyWhileLeaderDiskIsFull(t *testing.T) {
	for name, fullDuration := range map[string]time.Duration{"soon": time.Second, "never": time.Hour} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				begin := time.Now()
				nodes := &fakeNodes{routers: map[string]*router{}}
				nodes.add("b", &fakeReplica{leading: true, propose: func(f *fsm.Frame) (fsm.FrameOutcome, error) {
					if time.Since(begin) < fullDuration {
						return fsm.FrameOutcome{}, fsm.ErrDiskFull
					}
					return echoOutcome(f)
				}}, "")

				a := nodes.add("a", &fakeReplica{leader: "b/1"}, "")
				_, err := a.propose(t.Context(), 1, &fsm.Frame{Calls: []fsm.Call{{Type: 1, Op: 1}}})
				if served := err == nil; served != (fullDuration < time.Minute) || (!served && !errors.Is(err, fsm.ErrDiskFull)) {
					t.Errorf("after %v: %v", time.Since(begin), err)
				}

				if took := time.Since(begin); took > 3*time.Second {
					t.Errorf("propose took %v, want at most 3s", took)
				}
			})
		})
	}
}

// A frozen leader keeps its connections but does not respond. When the others have elected a new leader, requests must
// go there instead of waiting until their own deadline.
func TestRouterFailsOverFromUnresponsiveLeader(t *testing.T) {
	const elected = 2 * time.Second
	for name, next := range map[string]string{"another node": "c", "this node": "a"} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := &fakeNodes{routers: map[string]*router{}, frozen: "b"}
				nodes.add("c", &fakeReplica{leading: true, propose: echoOutcome}, "")
				a := nodes.add("a", nil, "b")
				var localReplica atomic.Pointer[fakeReplica]
				localReplica.Store(&fakeReplica{leader: "b/1"})
				a.local = func(uint32) (replica, bool) { return localReplica.Load(), true }
				time.AfterFunc(elected, func() {
					localReplica.Store(&fakeReplica{leader: next + "/1", leading: next == "a", propose: echoOutcome})
				})

				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()

				begin := time.Now()
				queried := make(chan error)
				go func() {
					_, _, err := a.query(ctx, 1, []fsm.Call{{Type: 1, Op: 64}})
					queried <- err
				}()

				_, err := a.propose(ctx, 1, &fsm.Frame{Client: [16]byte{1}, Seq: 1, Calls: []fsm.Call{{Type: 1, Op: 1}}})
				if err := errors.Join(err, <-queried); err != nil || time.Since(begin) > elected+2*leaderCheckInterval {
					t.Errorf("after %v: %v", time.Since(begin), err)
				}
				synctest.Wait() // the goroutines that watched the leader have ended
			})
		})
	}
}

// After a failed request, the next one goes to another node. That node may be frozen by then, while the leader is the
// same as before.
func TestRouterRetriesLeaderIfFallbackNodeIsUnresponsive(t *testing.T) {
	calls := []fsm.Call{{Type: 1, Op: 1}}
	for name, send := range map[string]func(context.Context, *router) error{
		"command": func(ctx context.Context, r *router) error {
			_, err := r.propose(ctx, 1, &fsm.Frame{Client: [16]byte{1}, Seq: 1, Calls: calls})
			return err
		},
		"query": func(ctx context.Context, r *router) error {
			_, _, err := r.query(ctx, 1, calls)
			return err
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := &fakeNodes{routers: map[string]*router{}, frozen: "b"}
				a := nodes.add("a", &fakeReplica{leader: "b/1"}, "")
				nodes.add("b", &fakeReplica{leading: true, propose: echoOutcome}, "")
				nodes.add("c", &fakeReplica{leader: "b/1"}, "")

				impatient, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
				defer cancel()

				if err := send(impatient, a); err == nil {
					t.Fatal("a request to a frozen leader succeeded")
				}

				nodes.frozen = "c"
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()

				begin := time.Now()
				if err := send(ctx, a); err != nil || time.Since(begin) > 2*time.Second {
					t.Errorf("got error %v after %v, want success within 2s", err, time.Since(begin))
				}
			})
		})
	}
}

// The gRPC status of a connection is not the status of the request, which may succeed on another node.
func TestRouterHidesTheStatusOfAFailedConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := &fakeNodes{routers: map[string]*router{}}
		a := nodes.add("a", &fakeReplica{leader: "b/1"}, "")
		a.call = func(context.Context, string, string, []byte) ([]byte, error) {
			return nil, status.Error(codes.DeadlineExceeded, "late")
		}

		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()

		var foreign interface{ GRPCStatus() *status.Status }
		if _, _, err := a.query(ctx, 1, []fsm.Call{{Type: 1, Op: 64}}); !errors.Is(err, fsm.ErrNotLeader) || errors.As(err, &foreign) {
			t.Errorf("query: %v", err)
		}

		_, err := a.propose(ctx, 1, &fsm.Frame{Client: [16]byte{1}, Seq: 1})
		if !errors.Is(err, fsm.ErrOutcomeUnknown) || errors.As(err, &foreign) {
			t.Errorf("propose: %v", err)
		}
	})
}

// If the outcome of one attempt is unknown, the frame may have been executed. Errors of later attempts do not change
// that. Otherwise the caller could assume that the frame had no effect and send it again with a new sequence number.
func TestLaterRejectionDoesNotMaskUnknownOutcome(t *testing.T) {
	for name, later := range map[string]error{
		"overloaded": fsm.ErrOverloaded, "no leader": errNoLeader, "closed": fsm.ErrClosed,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				nodes := &fakeNodes{routers: map[string]*router{}, failAfter: 1}
				executed := 0
				nodes.add("b", &fakeReplica{leading: true, propose: func(f *fsm.Frame) (fsm.FrameOutcome, error) {
					if executed++; executed == 1 {
						return echoOutcome(f)
					}
					return fsm.FrameOutcome{}, later
				}}, "")

				a := nodes.add("a", &fakeReplica{leader: "b/1"}, "")
				ctx, cancel := context.WithTimeout(t.Context(), time.Second)
				defer cancel()

				_, err := a.propose(ctx, 1, &fsm.Frame{Client: [16]byte{1}, Seq: 1, Calls: []fsm.Call{{Type: 1, Op: 1, Body: []byte("x")}}})
				if !errors.Is(err, fsm.ErrOutcomeUnknown) || fsm.IsSafeToRetry(err) || errors.Is(err, later) {
					t.Errorf("after an execution whose response was lost: %v (safe: %v)", err, fsm.IsSafeToRetry(err))
				}
			})
		})
	}

	both := fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, fsm.ErrNotLeader)
	if fsm.IsSafeToRetry(both) {
		t.Error("an error that is both an unknown outcome and a rejection is reported as safe to retry")
	}

	if _, err := decodeResponse(encodeResponse(nil, fmt.Errorf("%w: %w", fsm.ErrOutcomeUnknown, fsm.ErrOverloaded))); !errors.Is(err, fsm.ErrOutcomeUnknown) {
		t.Errorf("after encoding between nodes it is %v, want fsm.ErrOutcomeUnknown", err)
	}
}

// Nodes of different versions must understand each other's responses.
func TestPeerResponseEncodingsDoNotChange(t *testing.T) {
	out := fsm.FrameOutcome{Index: 300, Time: 5, Results: []fsm.Result{{Code: fsm.OK, Body: []byte("x")}}}
	text := ""
	for _, b := range [][]byte{
		encodeResponse(&out, nil), encodeResponse(nil, fsm.ErrNotLeader), encodeResponse(nil, fsm.ErrOverloaded), encodeResponse(nil, fsm.ErrOutcomeUnknown),
		encodeResponse(nil, fsm.ErrDiskFull), encodeResponse(nil, fsm.ErrTooNew), encodeResponse(nil, &redirectError{leader: "n"}),
	} {
		text += hex.EncodeToString(b) + "\n"
	}

	golden(t, "answers.golden", text)
}

func FuzzDecodeForLeader(f *testing.F) {
	f.Add((&fsm.Frame{Calls: []fsm.Call{{Type: 1, Op: 1}}}).Append([]byte{1}))
	r := &router{local: func(uint32) (replica, bool) { return &fakeReplica{leading: true}, true }}
	f.Fuzz(func(t *testing.T, b []byte) {
		g, frame, err := r.decodeForLeader(b)
		if (err == nil) != (g != nil && frame != nil) {
			t.Errorf("%v %v %v", g, frame, err)
		}
	})
}

// Gossip can be slow to report a group's new leader to a node that has no replica of the group.
func TestTheLeaderIsFoundBeforeGossipReportsIt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := &fakeNodes{routers: map[string]*router{}}
		nodes.add("a", &fakeReplica{}, "")
		nodes.add("b", &fakeReplica{leading: true, propose: echoOutcome}, "")
		nodes.add("c", &fakeReplica{}, "")

		origin := nodes.add("d", nil, "a")
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()

		begin := time.Now()
		if _, err := origin.propose(ctx, 1, &fsm.Frame{Client: [16]byte{1}, Seq: 1, Calls: []fsm.Call{{Type: 1, Op: 1}}}); err != nil {
			t.Fatal(err)
		}

		if took := time.Since(begin); took > time.Second {
			t.Errorf("finding the leader took %v, want at most 1s", took)
		}
	})
}

var update = flag.Bool("update", false, "rewrite the golden files")

// golden compares got with a file in testdata. Other versions must be able to read what this version writes, and the
// other way round.
func golden(t *testing.T, name, got string) {
	t.Helper()
	path := "testdata/" + name
	if *update {
		if err := os.WriteFile(path, []byte(got), 0o644); err != nil {
			t.Fatal(err)
		}
	}

	want, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	if got != string(want) {
		t.Errorf("%s is\n%s\nwant\n%s", name, got, want)
	}
}

// Frames of nodes belong to requests that were admitted earlier, and must be able to finish.
func TestOverloadedLeaderShedsOnlyTheRelayedFramesOfSDKs(t *testing.T) {
	nodes := &fakeNodes{routers: make(map[string]*router)}
	execute := func(*fsm.Frame) (fsm.FrameOutcome, error) { return fsm.FrameOutcome{}, nil }
	nodes.add("leader", &fakeReplica{leading: true, overloaded: true, propose: execute}, "")
	relay := nodes.add("relay", nil, "leader")

	id := [16]byte{1}
	for _, test := range []struct {
		sender string
		frame  fsm.Frame
		want   error
	}{
		{"an SDK", fsm.Frame{Client: id, Seq: 1, Fingerprint: 7}, fsm.ErrOverloaded},
		{"a gateway", fsm.Frame{Client: id, Seq: 1}, nil},
		{"a one-shot client", fsm.Frame{Client: fsm.OneShotClientID(id), Seq: 1, Fingerprint: 7}, nil},
	} {
		test.frame.Calls = []fsm.Call{fsm.Noop()}
		if _, err := relay.propose(t.Context(), 1, &test.frame); !errors.Is(err, test.want) {
			t.Errorf("got %v for a frame of %s, want %v", err, test.sender, test.want)
		}
	}
}
