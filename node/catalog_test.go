package node

import (
	"context"
	"encoding/binary"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// respondWith returns a doFunc that reports the given results at a log index.
func respondWith(index uint64, results ...fsm.Result) doFunc {
	return func(context.Context, uint32, []fsm.Call) (fsm.FrameOutcome, error) {
		return fsm.FrameOutcome{Index: index, Results: results}, nil
	}
}

func TestCatalogClientExecuteWaitsForLiveNodes(t *testing.T) {
	for name, tt := range map[string]struct {
		applyTime time.Duration
		wantWait  time.Duration
	}{
		"slow nodes":         {time.Second, time.Second},
		"unresponsive nodes": {time.Hour, propagationTimeout},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var mu sync.Mutex
				var called []string
				c := &catalogClient{
					log: slog.New(slog.DiscardHandler), topology: threeNodes, do: respondWith(7, fsm.Result{Body: []byte("done")}),
					alive: func(id string) bool { return id != "c" },
					call: func(ctx context.Context, id, method string, request []byte) ([]byte, error) {
						if index, _ := binary.Uvarint(request); method != callCatalogAt || index != 7 {
							t.Errorf("call = %s(%d), want %s(7)", method, index, callCatalogAt)
						}

						mu.Lock()
						called = append(called, id)
						mu.Unlock()

						return nil, sleep.For(ctx, tt.applyTime)
					},
				}

				// The command is committed, so it succeeds even if a node does not confirm it.
				begin := time.Now()
				body, err := c.execute(t.Context(), fsm.Call{})
				mustSucceed(t, err)
				if waited := time.Since(begin); string(body) != "done" || waited != tt.wantWait {
					t.Errorf("execute returned %q after %v, want done after %v", body, waited, tt.wantWait)
				}

				slices.Sort(called)
				if want := []string{"a", "b"}; !slices.Equal(called, want) {
					t.Errorf("called nodes = %v, want %v", called, want)
				}
			})
		})
	}
}

func TestCatalogClientWaitsForLocalCopyDespiteRejectedCommand(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		local := openLoneReplica(t, catalogGroup, openMemState(t), true)
		rejected := fsm.Result{Code: fsm.Conflict, Body: []byte("stale epoch")}
		c := &catalogClient{group: groupsOf(local), do: respondWith(local.Applied().Index+1, rejected, fsm.Result{})}

		done := make(chan error, 1)
		go func() { done <- c.commandAndWait(t.Context(), fsm.Call{}, fsm.Call{}) }()
		synctest.Wait()
		if len(done) > 0 {
			t.Fatalf("commandAndWait returned %v before the entry was applied", <-done)
		}

		mustSucceed(t, incrementCounter(t.Context(), local))
		if err := <-done; err == nil || !strings.Contains(err.Error(), "stale epoch") {
			t.Errorf("error = %v, want the rejection", err)
		}
	})
}

func TestCatalogClientConfirmsEntryOnlyAfterApplyAndWatchers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		local := openLoneReplica(t, catalogGroup, openMemState(t), true)
		index := local.Applied().Index + 1
		errWatchers := errors.New("watchers are stopped")
		c := &catalogClient{group: groupsOf(local), notifyWatchers: func(context.Context) error {
			if got := local.Applied().Index; got < index {
				t.Errorf("watchers notified at index %d, want at least %d", got, index)
			}
			return errWatchers
		}}

		done := make(chan error, 1)
		go func() {
			_, err := c.serveCatalogAt(t.Context(), binary.AppendUvarint(nil, index))
			done <- err
		}()
		synctest.Wait()

		mustSucceed(t, incrementCounter(t.Context(), local))
		if err := <-done; !errors.Is(err, errWatchers) {
			t.Errorf("error = %v, want %v", err, errWatchers)
		}
	})
}
