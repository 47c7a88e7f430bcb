// Package turns limits how many long queries a node runs at a time.
package turns

import (
	"context"
	"slices"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// MaxWait is how long a query waits for its turn.
const MaxWait = 30 * time.Second

var errBusy = serve.Errorf(serve.Overloaded, "the node is busy with other queries")

// Turns lets queries run in the order of their arrival. A principal with a credential gets only half of the turns, so that it
// cannot keep others waiting. It is safe for concurrent use.
type Turns struct {
	atOnce int
	places tenant.Places

	mu               sync.Mutex
	running, waiting []*turn
}

type turn struct {
	// share is empty for callers on a listener that needs no credential, which cannot be told apart.
	share   string
	granted chan struct{}
}

// New returns turns of which atOnce can run, and maxWaiting can run or wait.
func New(atOnce int, maxWaiting int64) *Turns {
	return &Turns{atOnce: atOnce, places: tenant.Places{Max: maxWaiting}}
}

// Cap returns the cap on the queries that run or wait.
func (t *Turns) Cap(name string) serve.Cap {
	return serve.Cap{Name: name, Max: t.places.Max, Used: t.places.Used}
}

// Take waits for a turn. The caller must then call release.
func (t *Turns) Take(ctx context.Context) (release func(), _ error) {
	p := access.From(ctx)
	leave, ok := t.places.Take(p)
	if !ok {
		return nil, errBusy
	}
	own := &turn{granted: make(chan struct{})}
	switch {
	case p != nil && p.Public: // all public clients together get one half
		own.share = access.AnonymousName
	case p.HasCredential():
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
	case <-time.After(MaxWait):
	case <-ctx.Done():
	}
	release()
	return nil, errBusy
}

// change calls f with the mutex, and then starts the queries that may run.
func (t *Turns) change(f func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	f()
	t.waiting = slices.DeleteFunc(t.waiting, func(next *turn) bool {
		if len(t.running) == t.atOnce || t.hasItsHalf(next.share) {
			return false
		}
		t.running = append(t.running, next)
		close(next.granted)
		return true
	})
}

func (t *Turns) hasItsHalf(share string) bool {
	own := 0
	for _, other := range t.running {
		if other.share == share {
			own++
		}
	}
	return share != "" && 2*own >= t.atOnce
}
