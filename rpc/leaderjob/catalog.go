package leaderjob

import (
	"context"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Catalog is the subset of serve.Node that gives access to the node's copy of the catalog.
type Catalog interface {
	CatalogView() kv.View
	WatchCatalog(f func()) (stop func())
}

// Start runs the jobs for each shard that the node leads (see WhileLeading), from the first use of a kind of settings (see OnFirstUse)
// until ctx is done or stop is called. interval is Options.Interval. stop waits for the jobs to return.
func Start(ctx context.Context, n serve.Node, kind string, interval time.Duration, jobs ...Job) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	stopWatch := OnFirstUse(n, kind, func() {
		startCtx := withWork(ctx, serve.ClockOf(n).Begin())
		running.Go(func() { WhileLeading(startCtx, n, Options{Interval: interval}, jobs...) })
	})

	return func() {
		stopWatch()
		cancel()
		running.Wait()
	}
}

// OnFirstUse calls start once, when the first setting of the given kind is stored in the catalog, or immediately if one has been stored
// before. This way an unused data type runs no goroutines. start must not block, and is not called after stop returns.
func OnFirstUse(n Catalog, kind string, start func()) (stop func()) {
	var mu sync.Mutex
	done := false
	startIfUsed := func() {
		mu.Lock()
		defer mu.Unlock()

		if done {
			return
		}

		view := n.CatalogView()
		defer view.Close()

		// If the revision cannot be read, start anyway: starting unnecessarily is harmless.
		if revision, err := catalog.SettingsRevision(catalog.View(view), kind); err != nil || revision != 0 {
			done = true
			start()
		}
	}

	stopWatch := n.WatchCatalog(startIfUsed)
	startIfUsed()

	return func() {
		stopWatch()
		mu.Lock()
		defer mu.Unlock()
		done = true
	}
}
