package store

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

func TestReserveDoesNotEvictIfPartCanBeFlushed(t *testing.T) {
	b := budget.New(192 << 20)
	neighbor := b.NewReservation(access.Account{Name: "bob", Public: true})
	neighbor.ForceReserve(b.Usage().PublicSize)
	_, _, detach := neighbor.Attach(httptest.NewRecorder(), httptest.NewRequest(http.MethodGet, "/", nil))
	defer detach()
	defer neighbor.MarkIdle()()

	p := &partWriter{ctx: t.Context(), reservation: b.NewReservation(access.Account{Name: "ann", Public: true}), data: make([]byte, minEarlyFlush)}
	if grew := p.reserve(maxPartSize); grew || b.Usage().Evicted != 0 {
		t.Errorf("reserve() = %v with %d evictions, want false with none", grew, b.Usage().Evicted)
	}
}
