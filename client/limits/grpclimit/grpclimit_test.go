package grpclimit_test

import (
	"testing"

	"google.golang.org/grpc/metadata"

	"github.com/holdfastdb/holdfast/client/limits/grpclimit"
)

func TestByMetadataUsesFirstValueAndMethod(t *testing.T) {
	key := grpclimit.ByMetadata("X-Api-Key")
	for name, tt := range map[string]struct {
		md     metadata.MD
		client string
	}{
		"one value": {metadata.Pairs("x-api-key", "a"), "a"}, "two values": {metadata.Pairs("x-api-key", "a", "x-api-key", "b"), "a"},
		"an empty value": {metadata.Pairs("x-api-key", ""), ""}, "another key": {metadata.Pairs("authorization", "a"), ""}, "no metadata": {nil, ""},
	} {
		ctx := t.Context()
		if tt.md != nil {
			ctx = metadata.NewIncomingContext(ctx, tt.md)
		}

		req, limited := key(ctx, "/shop.Orders/List")
		if limited != (tt.client != "") || (limited && (req.Client != tt.client || req.Resource != "/shop.Orders/List")) {
			t.Errorf("%s: unexpected key: request %+v, limited %v", name, req, limited)
		}
	}
}
