package node

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// partitionedRouter returns the router of node a, whose calls to the leader b get no response. Node c reaches b.
func partitionedRouter(rejection error) *router {
	c := &router{call: func(_ context.Context, to, method string, _ []byte) ([]byte, error) {
		if to != "b" || method != callPropose {
			return nil, errMalformed
		}
		return encodeResponse(&fsm.FrameOutcome{Index: 7}, rejection), nil
	}}

	c.local = func(uint32) (replica, bool) { return &fakeReplica{leader: "b/1"}, true }
	return &router{
		nodeID:       "a",
		local:        func(uint32) (replica, bool) { return nil, false },
		hint:         func(uint32) (string, bool) { return "b", true },
		replicaHosts: func(uint32) []string { return []string{"b", "c"} },
		call: func(ctx context.Context, to, method string, request []byte) ([]byte, error) {
			if to == "c" && method == callRelay {
				return c.serveRelay(ctx, request)
			}
			<-ctx.Done()
			return nil, ctx.Err()
		},
	}
}

func TestPartitionedLeaderIsReachedThroughRelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := partitionedRouter(nil)
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		for _, want := range []time.Duration{relayAfter, 0} {
			begun := time.Now()
			out, err := r.propose(ctx, 1, &fsm.Frame{Client: [16]byte{1}, Seq: 1})
			if took := time.Since(begun); err != nil || out.Index != 7 || took != want {
				t.Errorf("got entry %d and error %v after %v, want entry 7 after %v", out.Index, err, took, want)
			}
		}
	})
}

// Node a's gossip still reports the old leader b, which does not respond. Node c has a replica and wins the election.
func TestRouterFailsOverToNewLeaderDespiteStaleGossip(t *testing.T) {
	for name, election := range map[string]time.Duration{"before the relay": 0, "during the relay": 3 * relayAfter} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				begun := time.Now()
				nodes := &fakeNodes{routers: map[string]*router{}, frozen: "b"}
				a := nodes.add("a", nil, "b")

				c := nodes.add("c", nil, "b")
				c.local = func(uint32) (replica, bool) {
					if time.Since(begun) < election {
						return &fakeReplica{leader: "b/1"}, true
					}
					return &fakeReplica{leading: true, leader: "c/2", propose: echoOutcome}, true
				}

				direct := a.call
				a.call = func(ctx context.Context, to, method string, request []byte) ([]byte, error) {
					if method == callRelay {
						return c.serveRelay(ctx, request)
					}
					return direct(ctx, to, method, request)
				}

				ctx, cancel := context.WithTimeout(t.Context(), max(election, relayAfter)+2*leaderCheckInterval)
				defer cancel()

				out, err := a.propose(ctx, 1, &fsm.Frame{Client: [16]byte{1}, Seq: 1, Calls: []fsm.Call{{Body: []byte("x")}}})
				if err != nil || out.Index != 9 {
					t.Errorf("got entry %d and error %v, want entry 9 from the new leader", out.Index, err)
				}
			})
		})
	}
}

func TestRelayReturnsOutcomeUnknownIfDirectCallMayHaveApplied(t *testing.T) {
	for name, tt := range map[string]struct {
		frame     fsm.Frame
		rejection error
	}{
		"a frame without a client is not relayed": {},
		"only the relayed copy is rejected":       {fsm.Frame{Client: [16]byte{1}, Seq: 1}, fsm.ErrOverloaded},
	} {
		synctest.Test(t, func(t *testing.T) {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			defer cancel()
			if _, err := partitionedRouter(tt.rejection).propose(ctx, 1, &tt.frame); !errors.Is(err, fsm.ErrOutcomeUnknown) {
				t.Errorf("%s: got error %v, want an unknown outcome", name, err)
			}
		})
	}
}

// respondDirectly lets the leader of a partitionedRouter respond to direct calls after a delay. It returns a counter of relayed calls.
func respondDirectly(r *router, delay time.Duration, rejection error) *atomic.Int32 {
	relay := r.call
	relayed := new(atomic.Int32)
	r.call = func(ctx context.Context, to, method string, request []byte) ([]byte, error) {
		if method == callRelay {
			relayed.Add(1)
			time.Sleep(10 * time.Millisecond)
			return relay(ctx, to, method, request)
		}

		select {
		case <-time.After(delay):
			return encodeResponse(&fsm.FrameOutcome{Index: 7}, rejection), nil
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}

	return relayed
}

func TestAnOverloadedLeaderGetsAtMostTwoCopies(t *testing.T) {
	for name, tt := range map[string]struct{ direct, want error }{
		"the direct copy succeeds":    {},
		"the direct copy is rejected": {fsm.ErrOverloaded, fsm.ErrOutcomeUnknown},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := partitionedRouter(fsm.ErrOverloaded)
				relayed := respondDirectly(r, 2*relayAfter, tt.direct)
				ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
				defer cancel()

				_, err := r.propose(ctx, 1, &fsm.Frame{Client: [16]byte{1}, Seq: 1})
				if !errors.Is(err, tt.want) || relayed.Load() != 1 {
					t.Errorf("got error %v after %d relayed copies, want %v after 1", err, relayed.Load(), tt.want)
				}
			})
		})
	}
}

func TestADirectResponseEndsRelaying(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := partitionedRouter(nil)
		propose := func(seq uint64) {
			if _, err := r.propose(t.Context(), 1, &fsm.Frame{Client: [16]byte{1}, Seq: seq}); err != nil {
				t.Fatal(err)
			}
		}

		propose(1)
		relayed := respondDirectly(r, time.Millisecond, nil)
		propose(2)

		propose(3)
		if got := relayed.Load(); got != 1 {
			t.Errorf("%d requests were relayed after the network recovered, want 1", got)
		}
	})
}
