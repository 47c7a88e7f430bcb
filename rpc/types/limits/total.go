package limits

import (
	"context"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// total returns the length of a list in this node's copy of the catalog. If it had to count a long list, it has the
// catalog store the total, so that this happens only once.
func (s *policies) total(ctx context.Context, l catalog.List) (*uint32, error) {
	view := s.node.CatalogView()
	n, stored, err := catalog.Total(catalog.View(view), l)
	_ = view.Close()
	if err != nil {
		return nil, err
	}
	if !stored && n > defaultPage && serve.AllHaveLevel(s.node, 2) {
		_, _ = s.node.Catalog(ctx, catalog.Call(catalog.OpStoreTotal, l)) // if this fails, the next call tries again
	}
	return proto.Uint32(uint32(n)), nil
}
