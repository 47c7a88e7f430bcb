package duty

import (
	"context"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// Catalog is the part of a serve.Node that has its copy of the catalog.
type Catalog interface {
	CatalogView() kv.View
	WatchCatalog(f func()) (stop func())
}

// WhenUsed calls start once, as soon as the catalog has had a setting of a kind. So a data type that is not used needs no
// goroutine. start must not block, and is not called after stop has returned.
func WhenUsed(n Catalog, kind string, start func()) (stop func()) {
	var mu sync.Mutex
	over := false
	look := func() {
		mu.Lock()
		defer mu.Unlock()
		if over {
			return
		}
		view := n.CatalogView()
		defer view.Close()
		// After an error, starting does no harm.
		if revision, err := catalog.SettingsRevision(catalog.View(view), kind); err != nil || revision != 0 {
			over = true
			start()
		}
	}
	stopWatch := n.WatchCatalog(look)
	look()
	return func() {
		stopWatch()
		mu.Lock()
		defer mu.Unlock()
		over = true
	}
}

// AwaitCatalog waits until this node has all changes of the catalog from before the call. A node that has just started may
// lead a shard before that.
func AwaitCatalog(ctx context.Context, n serve.Node) error {
	own, here := n.Replica(serve.CatalogGroup)
	if !here {
		return nil
	}
	_, leader, err := n.Query(ctx, serve.CatalogGroup, []fsm.Call{{Op: fsm.OpHalf}})
	for err == nil && own.Applied().Index < leader.Index {
		err = sleep.For(ctx, 10*time.Millisecond)
	}
	return err
}
