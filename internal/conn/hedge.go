package conn

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"
)

// hedgeDelay is longer than the two seconds for which a node waits for others to confirm a change.
const hedgeDelay = 2500 * time.Millisecond

// maxHedged is how many nodes have a call at the same time. That many are reached within the default timeout.
const maxHedged = 4

// hedge is one attempt of Call, for calls on c that may run twice at the same time. If the answer is late, it also
// calls another node, because a node that has lost its power or its peers stays silent until the deadline. The first
// call goes on, because it may just be slow.
func hedge[R any](ctx context.Context, c *Conn, call func(context.Context) (R, error)) (R, error) {
	type answer struct {
		from string
		r    R
		err  error
	}
	var calls sync.WaitGroup
	defer calls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	answers := make(chan answer, maxHedged)
	var pending []string // the nodes that have a call
	send := func() {
		addr := c.known()[0] // where Invoke sends it
		pending = append(pending, addr)
		calls.Go(func() {
			r, err := call(ctx)
			answers <- answer{addr, r, err}
		})
	}
	send()
	var lost error // of a call that may have had an effect
	for {
		select {
		case <-time.After(hedgeDelay):
			for _, addr := range pending {
				c.silent.note(addr)
			}
			if len(pending) < max(2, min(maxHedged, len(c.known()))) { // a single address may lead to several nodes
				send()
			}
		case a := <-answers:
			if err, _ := unaryError(a.err); errors.Is(err, ErrOutcomeUnknown) {
				lost = a.err
			} else if !errors.Is(err, ErrUnavailable) {
				return a.r, a.err
			}
			i := slices.Index(pending, a.from)
			pending = slices.Delete(pending, i, i+1)
			if len(pending) == 0 {
				return a.r, cmp.Or(lost, a.err)
			}
		}
	}
}
