package conformance

import (
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// checkLateAttempts runs checkLateAttempt for every step (call to a shard) of every write that SDKs send in frames.
func (sub subject) checkLateAttempts(t *testing.T) {
	for i := range sub.samples {
		for step, reached := 1, true; reached && !t.Failed(); step++ {
			sub.withCluster(t, func(r *run) { reached = checkLateAttempt(r, i, step) })
		}
	}
}

// checkLateAttempt delays the first attempt at sample i before the given step. Meanwhile another client sends the same
// request, the retry completes, and all later samples are sent. The delayed attempt must then have no effect. The result
// reports whether the request has that many steps.
func checkLateAttempt(r *run, i, step int) (reached bool) {
	s := r.samples[i]
	if op := r.operation(s); op.Number == 0 || op.Number >= serve.FirstQuery || s.expectsError() {
		return false
	}

	r.each(r.samples[:i], r.sendAndExpect)
	req := r.request(s)
	send := func(key string) reply {
		return r.inFirstShard(call{sample: s, principal: r.root, key: key}, proto.Clone(req))
	}

	resume := make(chan struct{})
	done := make(chan struct{})
	fired := r.BeforeStep(step, func(uint32) { <-resume })

	go func() {
		defer close(done)
		send("late")
	}()
	synctest.Wait()

	reached = fired()
	r.BeforeStep(0, nil)

	var retry reply
	if reached {
		send("rival")
		retry = send("late")
		r.matchesSample(s, retry) // sets the variables
		for _, later := range r.samples[i+1:] {
			r.matchesSample(later, r.send(call{sample: later, principal: r.root}))
		}
	}

	r.sweep()
	changed := r.changes(func() {
		close(resume)
		<-done
	})
	if changed && retry.reason == "" {
		r.t.Errorf("%s: a first attempt at %s that was delayed before step %d has changed rows after its retry completed. "+
			"If the caller is Named, the response must come from a command, not from a query.", s.location, s.op, step)
	}
	return reached
}
