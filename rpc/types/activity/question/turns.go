package question

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// atOnce is the number of questions that a node runs at a time, and maxWaiting how many may run or wait.
	atOnce, maxWaiting = 2, 128
	maxWait            = 30 * time.Second
)

var errBusy = serve.Errorf(serve.Overloaded, "the node is busy with other questions")

// turns lets questions run in the order of their arrival. A principal with a credential runs only one at a time, so that it
// cannot keep others waiting.
type turns struct {
	places tenant.Places

	mu               sync.Mutex
	running, waiting []*turn
}

type turn struct {
	// share is empty for callers without a credential, which cannot be told apart.
	share   string
	granted chan struct{}
}

func newTurns() *turns { return &turns{places: tenant.Places{Max: maxWaiting}} }

// take waits for a turn. The caller must then call release.
func (t *turns) take(ctx context.Context) (release func(), _ error) {
	p := access.From(ctx)
	leave, ok := t.places.Take(p)
	if !ok {
		return nil, errBusy
	}
	own := &turn{granted: make(chan struct{})}
	if p.HasCredential() {
		own.share = p.Share()
	}
	t.change(func() { t.waiting = append(t.waiting, own) })
	release = func() {
		isOwn := func(other *turn) bool { return other == own }
		t.change(func() {
			t.running, t.waiting = slices.DeleteFunc(t.running, isOwn), slices.DeleteFunc(t.waiting, isOwn)
		})
		leave()
	}
	select {
	case <-own.granted:
		return release, nil
	case <-time.After(maxWait):
	case <-ctx.Done():
	}
	release()
	return nil, errBusy
}

// change calls f with the mutex, and then starts the questions that may run.
func (t *turns) change(f func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f()
	t.waiting = slices.DeleteFunc(t.waiting, func(next *turn) bool {
		hasOne := next.share != "" && slices.ContainsFunc(t.running, func(other *turn) bool { return other.share == next.share })
		if hasOne || len(t.running) == atOnce {
			return false
		}
		t.running = append(t.running, next)
		close(next.granted)
		return true
	})
}
