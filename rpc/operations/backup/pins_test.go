package backup

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// viewCountingNode is a node with empty shards, which counts its open views.
type viewCountingNode struct {
	Node
	kv.Reader
	open atomic.Int32
}

func (v *viewCountingNode) Pause(uint32) (Pause, error)          { return v, nil }
func (v *viewCountingNode) End()                                 {}
func (v *viewCountingNode) Pin(context.Context) (kv.View, error) { v.open.Add(1); return v, nil }
func (v *viewCountingNode) Get([]byte) ([]byte, error)           { return nil, kv.ErrNotFound }
func (v *viewCountingNode) Close() error                         { v.open.Add(-1); return nil }

func TestPinsAreBoundedAndAlwaysClosed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, stop := context.WithCancel(t.Context())
		defer stop()

		v := new(viewCountingNode)
		p := &pins{ctx: ctx, node: v, byGroup: make(map[uint32]map[string]*pin)}
		do := func(cut int, step string, want error, wantOpen int) {
			t.Helper()
			_, err := p.handleStep(request{Cut: fmt.Sprint(cut), Step: step, Group: 1}.encode())
			synctest.Wait()
			if !errors.Is(err, want) || int(v.open.Load()) != wantOpen {
				t.Errorf("%s of cut %d: got %v and %d open views, want %v and %d", step, cut, err, v.open.Load(), want, wantOpen)
			}
		}

		for cut := range maxBackups {
			do(cut, stepPause, nil, cut)
			do(cut, stepPin, nil, cut+1)
		}

		do(maxBackups, stepPause, errTooManyBackups, maxBackups)
		do(0, stepRelease, nil, maxBackups-1)
		time.Sleep(pinTTL - time.Second)
		do(1, stepRenew, nil, maxBackups-1)
		time.Sleep(2 * time.Second)
		do(2, stepRead, errNoPin, 1)
		stop()
		p.wait()
		do(1, stepRead, errNoPin, 0)
	})
}
