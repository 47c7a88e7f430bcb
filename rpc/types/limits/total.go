package limits

import (
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

// total returns the number of policies, assigned clients or Envoy domains, as selected by l, in this node's copy of the catalog.
func (s *policies) total(l catalog.List) (*uint32, error) {
	view := s.node.CatalogView()
	n, err := catalog.Total(catalog.View(view), l)
	_ = view.Close()
	if err != nil {
		return nil, err
	}
	return proto.Uint32(uint32(n)), nil
}
