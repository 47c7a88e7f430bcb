package conformance

import (
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// keyedCall returns the call that sends a sample with an idempotency key. ok is false if the operation does not use keys.
func (r *run) keyedCall(s *sample) (c call, ok bool) {
	op := r.operation(s)
	isQueryInFrame := op.Method == "" && op.Number >= serve.FirstQuery
	if !op.Retry.UsesKey() || isQueryInFrame {
		return call{}, false
	}

	// Build the request now, because a response may change the variables that it uses.
	if op.HTTP {
		expanded := *s
		expanded.op = r.vars.expand(s.op)
		expanded.request = r.vars.expand(s.request)
		return call{sample: &expanded, principal: r.root, key: s.location}, true
	}
	return call{sample: s, principal: r.root, key: s.location, message: r.request(s)}, true
}

// expectRepetition sends a call again, and fails the test unless it gets the first response and changes no row.
func (r *run) expectRepetition(c call, first reply) {
	var got reply
	changed := r.changes(func() { got = r.send(c) })
	if c.has(reissues) {
		return
	}

	if changed {
		r.t.Errorf("%s: a retry of %s has changed rows", c.location, c.op)
	}
	if got.json != first.json || got.reason != first.reason {
		r.t.Errorf("%s: a retry of %s got %v, want the first response %v", c.location, c.op, got, first)
	}
}

// checkRepeatedRequests sends each write twice with one idempotency key, and a third time once all other samples have changed the
// state. A write that cannot honor the key must reject it.
func checkRepeatedRequests(r *run) {
	type sent struct {
		call
		at       time.Time
		response reply
	}

	var writes []sent
	r.each(r.samples, func(s *sample) {
		c, ok := r.keyedCall(s)
		if !ok {
			r.expectKeyRejected(s)
			r.sendAndExpect(s)
			return
		}

		first := r.send(c)
		r.expect(s, first, "The request has an idempotency key.")
		r.expectRepetition(c, first)
		if !s.has(reissues) {
			writes = append(writes, sent{c, time.Now(), first})
		}
	})

	for _, w := range writes {
		if r.operation(w.sample).Method == "" && w.message != nil {
			continue // only in frames, whose records are short-lived
		}
		if time.Since(w.at) < fsm.MaxRetention*time.Millisecond {
			r.sweep()
			r.expectRepetition(w.call, w.response)
		}
	}
}

// expectKeyRejected fails the test if the sample's operation declares that it rejects idempotency keys, but accepts one.
func (r *run) expectKeyRejected(s *sample) {
	if r.operation(s).Retry.RejectsKey == "" || s.expectsError() {
		return
	}

	var got reply
	changed := r.changes(func() { got = r.send(call{sample: s, principal: r.root, key: s.location}) })
	if changed || got.reason != serve.Invalid.Reason {
		r.t.Errorf("%s: with an idempotency key, %s got %v and changed rows: %v; want INVALID and no change", s.location, s.op, got, changed)
	}
}

// sweep deletes the expired rows, which would otherwise look like a change by the next command.
func (r *run) sweep() {
	for _, shard := range r.shards() {
		shard.SweepUntil(servetest.Now())
	}
}

// maxFrames is how many of a request's frames eachFrame covers. Later frames repeat the pattern of earlier ones.
const maxFrames = 8

// eachFrame runs check in a new cluster for n = 1, 2, and so on, until it reports that no request has proposed n frames.
func (sub subject) eachFrame(t *testing.T, check func(r *run, n int64) (reached bool)) {
	reached := true
	for n := int64(1); reached && n <= maxFrames && !t.Failed(); n++ {
		sub.withCluster(t, func(r *run) { reached = check(r, n) })
	}
}

// checkInterruptedAttempts crashes the first attempt at each write after its nth frame has been executed. The retry must get the
// expected response, and the later samples must see one effect.
func checkInterruptedAttempts(r *run, n int64) (reached bool) {
	advice := fmt.Sprintf("The first attempt crashed after frame %d. The response must come from a deduplicated command, "+
		"not from a read before it: see serve.StepCaller.", n)

	r.each(r.samples, func(s *sample) {
		c, ok := r.keyedCall(s)
		if !ok || s.expectsError() {
			r.sendAndExpect(s)
			return
		}

		var frames atomic.Int64
		first := c
		first.intercept = func(_ *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error) {
			i := frames.Add(1)
			if i < n {
				return propose()
			}
			if i == n {
				_, _ = propose() // the outcome is lost
			}
			return fsm.FrameOutcome{}, fsm.ErrOutcomeUnknown
		}
		r.send(first)
		reached = reached || frames.Load() >= n

		retry := r.send(c)
		r.expect(s, retry, advice)
		r.expectRepetition(c, retry)
	})
	return reached
}

// lockWait limits the delay of a frame. Both attempts run on one node, so the retry may be waiting for a lock that the first one holds.
const lockWait = 5 * time.Second

// checkDelayedAttempts delays the nth frame of the first attempt at each write until a retry has completed. From then on, the
// first attempt must not execute any command.
func checkDelayedAttempts(r *run, n int64) (reached bool) {
	r.each(r.samples, func(s *sample) {
		c, ok := r.keyedCall(s)
		if !ok {
			r.sendAndExpect(s)
			return
		}

		var frames atomic.Int64
		var lateCall atomic.Pointer[fsm.Call]
		resume := make(chan struct{})
		giveUp := time.Now().Add(lockWait)
		first := c
		first.intercept = func(f *fsm.Frame, propose func() (fsm.FrameOutcome, error)) (fsm.FrameOutcome, error) {
			if frames.Add(1) < n {
				return propose()
			}

			select {
			case <-resume:
			case <-time.After(time.Until(giveUp)):
				return propose()
			}

			out, err := propose()
			for i, result := range out.Results {
				if !out.Replayed && result.Code == fsm.OK && r.ownsCall(f.Calls[i]) {
					lateCall.Store(&f.Calls[i])
				}
			}
			return out, err
		}

		done := make(chan struct{})
		go func() {
			defer close(done)
			r.send(first)
		}()
		synctest.Wait()
		reached = reached || frames.Load() >= n

		retry := r.send(c)
		close(resume)
		<-done

		// A rejection that the retry cannot tell from the first attempt's own effect is reported as an unknown outcome.
		if !s.expectsError() || retry.reason != serve.OutcomeUnknown.Reason {
			r.expect(s, retry, fmt.Sprintf("The first attempt is delayed before frame %d.", n))
		}

		// An attempt that finds its command executed cannot know that it is the delayed one, so it also reissues the secret.
		if late := lateCall.Load(); late != nil && !s.has(reissues) {
			r.t.Errorf("%s: a first attempt at %s that was delayed before frame %d has executed command %d after its retry completed. "+
				"An operation that replays its commands must send all of them through a serve.Caller.", s.location, s.op, n, late.Op)
		}
	})
	return reached
}

// ownsCall reports whether a command changes the data type's rows or settings.
func (r *run) ownsCall(c fsm.Call) bool {
	return c.Type != 0 && (c.Type == r.typ.State.ID || c.Type == r.typ.Catalog.ID || c.Type == catalog.TypeID)
}

// rejectingKeys lists the only writes that may reject an idempotency key. docs/errors.md must name each of them.
var rejectingKeys = []string{"CreateAccessKey", "CreateKey", "ResetTime", "RotateKey", "SkipEntry", "TransferLeader"}

func TestEveryWriteHonorsIdempotencyKeys(t *testing.T) {
	docs, err := os.ReadFile("../../../docs/errors.md")
	if err != nil {
		t.Fatal(err)
	}

	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, withoutNetwork(all.Types)...)
		defer c.Close()

		var rejecting []string
		for _, op := range c.Conn.Operations() {
			isCommand := op.Number != 0 && op.Number < serve.FirstQuery
			if op.Retry.ReadOnly && (isCommand || op.Audit == serve.DataChange) {
				t.Errorf("%s of %s changes data, but is declared to have no side effects", op.Name, op.Area)
			}
			if op.Retry.RejectsKey == "" || op.Stream {
				continue
			}

			rejecting = append(rejecting, op.Name)
			if !regexp.MustCompile("(?m)^\\|.*`" + regexp.QuoteMeta(op.Name) + "`").Match(docs) {
				t.Errorf("%s rejects idempotency keys, but no table of docs/errors.md says so", op.Name)
			}
		}

		slices.Sort(rejecting)
		if !slices.Equal(rejecting, rejectingKeys) {
			t.Errorf("these writes reject idempotency keys:\n%s\nwant only %q; declare an HTTP operation with HonorsKey or ReadOnly",
				strings.Join(rejecting, "\n"), rejectingKeys)
		}
	})
}
