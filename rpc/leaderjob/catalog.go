package leaderjob

import (
	"sync"

	"github.com/holdfastdb/holdfast/fsm/catalog"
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
