package pages

import (
	"context"
	"errors"
	"maps"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/fence"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// slowShard is a node with one shard, which takes 10 ms for each frame. The tests' encoder stores the
// number of items in each page in Call.Op.
type slowShard struct {
	serve.Node

	mu     sync.Mutex
	frames [][]fsm.Call
	tokens []fence.Token // of each frame
}

func (*slowShard) Topology() *catalog.Topology {
	return &catalog.Topology{Shards: []catalog.Shard{{ID: 1, Last: 65535}}}
}

func (*slowShard) PublicWritesPaused() bool { return false }

func (s *slowShard) Do(ctx context.Context, _ uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	s.mu.Lock()
	s.frames = append(s.frames, calls)
	s.tokens = append(s.tokens, fence.From(ctx))
	s.mu.Unlock()

	time.Sleep(10 * time.Millisecond)
	return fsm.FrameOutcome{Results: make([]fsm.Result, len(calls))}, nil
}

func withBatcher(t *testing.T, test func(t *testing.T, s *slowShard, add func(partition string, sizes ...int) error)) {
	synctest.Test(t, func(t *testing.T) {
		s := &slowShard{}
		c := New(s, func(_ string, values []int) fsm.Call { return fsm.Call{Op: uint8(len(values))} })
		defer c.Close()

		test(t, s, func(partition string, sizes ...int) error {
			var items []Item[int]
			for _, size := range sizes {
				items = append(items, Item[int]{Partition: partition, Size: size})
			}
			return c.Append(t.Context(), items)
		})
	})
}

func TestPendingItemsAreBatchedIntoOnePage(t *testing.T) {
	withBatcher(t, func(t *testing.T, s *slowShard, add func(string, ...int) error) {
		var callers sync.WaitGroup
		for range 21 {
			callers.Go(func() { _ = add("aa", 100) })
			synctest.Wait()
		}

		if callers.Wait(); len(s.frames) != 2 || s.frames[1][0].Op != 20 {
			t.Errorf("got the frames %v, want one item at once, and then a page with 20", s.frames)
		}
	})
}

func TestEachFencingTokenHasItsOwnConcurrentFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &slowShard{}
		c := New(s, func(string, []int) fsm.Call { return fsm.Call{} })
		defer c.Close()

		began := time.Now()
		var callers sync.WaitGroup
		for token := range uint64(3) {
			callers.Go(func() {
				ctx := fence.With(t.Context(), fence.Token{Token: token})
				if err := c.Append(ctx, []Item[int]{{Partition: "aa", Size: 1}, {Partition: "bb", Size: 1}}); err != nil {
					t.Error(err)
				}
			})
		}
		callers.Wait()

		pagesByToken := make(map[uint64]int)
		for i, frame := range s.frames {
			pagesByToken[s.tokens[i].Token] += len(frame)
		}
		if want := map[uint64]int{0: 2, 1: 2, 2: 2}; !maps.Equal(pagesByToken, want) {
			t.Errorf("got the pages by token %v, want %v", pagesByToken, want)
		}
		if took := time.Since(began); took != 10*time.Millisecond {
			t.Errorf("the appends took %v, want the time of one frame", took)
		}
	})
}

func TestFullPartitionRejectsAppendsWithoutDelayingOthers(t *testing.T) {
	withBatcher(t, func(t *testing.T, _ *slowShard, add func(string, ...int) error) {
		sizes := make([]int, 2*maxQueuedBytes/MaxItemBytes)
		for i := range sizes {
			sizes[i] = MaxItemBytes
		}

		var busy sync.WaitGroup
		defer busy.Wait()

		busy.Go(func() { _ = add("aa", sizes...) })
		synctest.Wait()
		if err := add("aa", 1); !errors.Is(err, fsm.ErrOverloaded) {
			t.Errorf("got %v, want ErrOverloaded", err)
		}

		began := time.Now()
		if err := add("bb", MaxItemBytes); err != nil || time.Since(began) > 30*time.Millisecond {
			t.Errorf("another partition: got %v after %v, want success within three frames", err, time.Since(began))
		}
	})
}
