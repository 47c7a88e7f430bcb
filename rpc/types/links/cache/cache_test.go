package cache_test

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	service "github.com/holdfastdb/holdfast/rpc/types/links"
	"github.com/holdfastdb/holdfast/rpc/types/links/cache"
)

const (
	staleness      = time.Second
	maxBytes       = 32 << 10
	oldURL, newURL = "https://old.example/", "https://new.example/"
)

var docs = cache.Key{Code: "docs"}

// node is a test cluster with its own cache, which receives no invalidation broadcasts.
type node struct {
	*servetest.Cluster
	t      *testing.T
	cache  *cache.Cache
	delays sync.Map // response delay by operation number
}

func (n *node) Query(ctx context.Context, shard uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	if d, ok := n.delays.Load(int(calls[0].Op)); ok {
		defer time.Sleep(d.(time.Duration))
	}
	return n.Cluster.Query(ctx, shard, calls)
}

// run calls f with a node that has cached the link "docs" but has not confirmed it yet.
func run(t *testing.T, f func(*testing.T, *node)) {
	synctest.Test(t, func(t *testing.T) {
		n := &node{Cluster: servetest.New(t, nil, service.Type), t: t}
		defer n.Close()

		n.cache = cache.New(n, staleness, maxBytes)
		defer n.cache.Close()

		n.create("docs")
		n.load(docs)
		f(t, n)
	})
}

func (n *node) create(code string) {
	if _, err := pb.NewLinksClient(n.Conn).Create(n.t.Context(), &pb.CreateRequest{Alias: code, LongUrl: oldURL}); err != nil {
		n.t.Fatal(err)
	}
}

// change sets the target of docs to newURL.
func (n *node) change() {
	if _, err := pb.NewLinksClient(n.Conn).Update(n.t.Context(), &pb.UpdateRequest{ShortCode: "docs", LongUrl: new(newURL)}); err != nil {
		n.t.Fatal(err)
	}
}

func (n *node) load(k cache.Key) string {
	l, err := n.cache.Load(n.t.Context(), k)
	if err != nil {
		n.t.Error(err)
		return ""
	}
	return l.Location[0]
}

// hit reports whether Get finds docs, and then waits for any refresh that Get started.
func (n *node) hit() bool {
	defer synctest.Wait()
	return n.cache.Get(docs, time.Now()) != nil
}

func TestCacheRefreshesOnlyWhileVisited(t *testing.T) {
	run(t, func(t *testing.T, n *node) {
		n.hit()
		for i := range 50 {
			if time.Sleep(staleness / 10); !n.hit() {
				t.Fatalf("visit %d: Get missed, want a hit", i)
			}
		}

		if got := n.QueryCount.Swap(0); got > 12 {
			t.Errorf("got %d queries, want at most 12", got)
		}
		if time.Sleep(time.Hour); n.QueryCount.Load() != 0 || n.hit() {
			t.Error("an idle cache sent queries or served a stale link")
		}
	})
}

func TestRefreshDropsChangedLinks(t *testing.T) {
	for _, changes := range []int{1, links.ChangesKept + 1} {
		run(t, func(t *testing.T, n *node) {
			for range changes {
				n.change()
			}

			if n.hit(); n.hit() {
				t.Errorf("Get hit after %d changes and a refresh, want a miss", changes)
			}
			if n.load(docs); !n.hit() {
				t.Errorf("Get missed after %d changes and a reload, want a hit", changes)
			}
		})
	}
}

func TestStalenessIsMeasuredFromQueryStart(t *testing.T) {
	run(t, func(t *testing.T, n *node) {
		n.delays.Store(links.OpChanges, staleness/2)
		n.hit()
		if time.Sleep(staleness); n.hit() {
			t.Error("Get hit one staleness interval after the refresh was sent, want a miss")
		}
	})
}

func TestEarlierRefreshDoesNotUndoInvalidation(t *testing.T) {
	run(t, func(t *testing.T, n *node) {
		n.delays.Store(links.OpChanges, staleness/10)
		n.hit()
		n.change()

		n.cache.Invalidate(fsm.OneSlot(routing.Slot("docs")))
		if time.Sleep(staleness / 5); n.hit() {
			t.Error("Get returned the link from before the change, want a miss")
		}
	})
}

func TestLookupOlderThanRefreshIsNotCached(t *testing.T) {
	run(t, func(t *testing.T, n *node) {
		n.delays.Store(links.OpLookup, staleness/10)
		go n.load(docs)
		synctest.Wait()
		n.change()

		n.hit()
		if time.Sleep(staleness / 5); n.hit() {
			t.Error("Get returned the link from before the change, want a miss")
		}
	})
}

func TestLoadSharesOnlyLookupsStartedAfterCall(t *testing.T) {
	run(t, func(t *testing.T, n *node) {
		n.delays.Store(links.OpLookup, staleness/10)
		go n.load(docs)
		synctest.Wait()
		n.change()

		before := n.cache.Lookups()
		var visitors sync.WaitGroup
		for range 50 {
			visitors.Go(func() {
				if got := n.load(docs); got != newURL {
					t.Errorf("got %s, want %s", got, newURL)
				}
			})
		}
		visitors.Wait()

		if got := n.cache.Lookups() - before; got != 1 {
			t.Errorf("got %d lookups, want 1", got)
		}
	})
}

func TestMemoryIsBounded(t *testing.T) {
	run(t, func(t *testing.T, n *node) {
		for i := range 400 {
			k := cache.Key{Code: fmt.Sprint("code", i)}
			n.create(k.Code)
			n.load(k)
		}

		if got := n.cache.Bytes(); got > maxBytes || got < maxBytes/2 {
			t.Errorf("got %d bytes, want a little less than %d", got, maxBytes)
		}
	})
}

func TestLegacyTargetsAreCanonicalized(t *testing.T) {
	for raw, want := range map[string]string{"HTTP://A.example:80/ü": "http://a.example/%C3%BC", "http://a@b.example/": ""} {
		if l := cache.FromStored(&pb.Link{LongUrl: raw}); l.Location[0] != want || l.Gone != (want == "") {
			t.Errorf("%s: got %q, gone %t; want %q", raw, l.Location[0], l.Gone, want)
		}
	}
}

func TestParentShardDoesNotConfirmLinksMovedBySplit(t *testing.T) {
	for _, invalidated := range []bool{false, true} {
		run(t, func(t *testing.T, n *node) {
			n.hit()
			slot := routing.Slot("docs")
			n.SplitAt(n.ShardForKey("docs").ID, slot)
			n.change()

			n.SetTopology(n.InitialTopology)
			if invalidated {
				n.cache.Invalidate(fsm.OneSlot(slot))
			} else {
				time.Sleep(staleness)
			}

			if before, after := n.hit(), n.hit(); before || after {
				t.Errorf("invalidated %t: the old copy was used before the refresh: %t, after it: %t", invalidated, before, after)
			}

			got := n.load(docs)
			if n.hit(); !n.hit() || got != newURL {
				t.Errorf("invalidated %t: got %q, want a confirmed copy of %q", invalidated, got, newURL)
			}
		})
	}
}

func TestRefreshDropsLinkReadFromParentBeforeSplit(t *testing.T) {
	run(t, func(t *testing.T, n *node) {
		n.delays.Store(links.OpLookup, staleness)
		var late sync.WaitGroup
		late.Go(func() { n.load(docs) })
		synctest.Wait()

		n.SplitAt(n.ShardForKey("docs").ID, routing.Slot("docs"))
		n.change()
		late.Wait()
		if n.hit(); n.hit() {
			t.Error("Get hit after a change in the child shard, want a miss")
		}
	})
}
