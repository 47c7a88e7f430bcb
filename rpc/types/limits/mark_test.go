package limits

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// An attempt to reserve can stall before its first step and resume after a retry has responded. It then finds the reservation and
// sends its second step, called a mark here: a command that confirms the nonexistent hold 0 (see round.keep). A request can
// therefore append a command to the Raft log after the client has received its response. This test shows that the mark is harmless,
// which is why the cluster tests' checker accepts it (models.Marker).
func TestLateMarkChangesNoCountersOrResponses(t *testing.T) {
	const ttl = time.Minute
	limit := limitIn(1)
	reserve := func(c serve.Caller) (decision, error) {
		return coordinate(servetest.Context(t), planOf(weight, limit), ttl, c)
	}

	events := map[string]func(g *fakeShards, h *hold) string{
		"retry":         func(g *fakeShards, _ *hold) string { return fmt.Sprint(reserve(g.frameCaller(1))) },
		"other request": func(g *fakeShards, _ *hold) string { return fmt.Sprint(reserve(g.frameCaller(2))) },
		"commit":        func(g *fakeShards, h *hold) string { return fmt.Sprint(g.settleHold(h, weight+1)) },
		"refund":        func(g *fakeShards, h *hold) string { return fmt.Sprint(g.settleHold(h, 0)) },
		"five seconds":  func(g *fakeShards, _ *hold) string { g.now += 5000; return "" },
		"expiry":        func(g *fakeShards, _ *hold) string { g.now += fsm.Time(ttl.Milliseconds()); return "" },
	}

	// These events can happen while the attempt stalls. The other two are left out: after an expiry the attempt's deadline
	// has passed, and a retry sends the mark itself.
	for _, before := range []string{"other request", "commit", "refund", "five seconds"} {
		for after := range events {
			t.Run(before+", mark, "+after, func(t *testing.T) {
				run := func(resume bool) (responses []string) {
					g := newFakeShards(t, 1)
					var log []string
					stalled := withCallLog(g.frameCaller(1), &log)
					d, err := reserve(withCallLog(g.frameCaller(1), &log))
					if err != nil {
						t.Fatal(err)
					}

					log = append(log, "answer")
					events[before](g, &d.holds[0])
					if resume {
						counters := g.counters(1)
						if _, err := reserve(stalled); err != nil {
							t.Fatal(err)
						}

						want := []string{"step 1: reserve", "answer", "step 1: stored result", "step 2: confirm hold 0: " + fsm.NotFound.String()}
						if !slices.Equal(log, want) {
							t.Errorf("log: got %q, want %q", log, want)
						}

						if got := g.counters(1); !maps.EqualFunc(got, counters, bytes.Equal) {
							t.Errorf("counters: got %x, want %x as before the mark", got, counters)
						}
					}

					return []string{events[after](g, &d.holds[0]), events["other request"](g, nil), fmt.Sprint(g.used(1, limit))}
				}
				if got, want := run(true), run(false); !slices.Equal(got, want) {
					t.Errorf("later responses: got %q, want %q as without the mark", got, want)
				}
			})
		}
	}
}

// withCallLog returns a Caller that appends to log a description of each command that it proposes.
func withCallLog(c serve.Caller, log *[]string) serve.Caller {
	propose := c.Propose
	c.Propose = func(ctx context.Context, group uint32, id serve.CallID, call fsm.Call) (fsm.FrameOutcome, error) {
		out, err := propose(ctx, group, id, call)
		entry := fmt.Sprintf("%+v: %+v", call, out)

		var req limits.SettleRequest
		switch {
		case out.Replayed:
			entry = "stored result"
		case call.Op == limits.OpReserve:
			entry = "reserve"
		case call.Op == limits.OpSettle && req.Decode(call.Body) == nil && req.Mode == limits.Confirm:
			entry = fmt.Sprintf("confirm hold %d: %v", req.ID, out.Results[0].Code)
		}

		*log = append(*log, fmt.Sprintf("step %d: %s", id.Number, entry))
		return out, err
	}

	return c
}

// counters returns the stored rows of all limits in a group.
func (g *fakeShards) counters(group uint32) map[string][]byte {
	g.t.Helper()
	if err := g.machines[group].Flush(); err != nil {
		g.t.Fatal(err)
	}

	rows := g.stores[group].Clone().Keys
	maps.DeleteFunc(rows, func(key string, _ []byte) bool { return key[0] != limits.TypeID })
	if len(rows) == 0 {
		g.t.Fatal("the group has no counters")
	}
	return rows
}
