package collect

import (
	"bytes"
	"errors"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/klauspost/compress/gzip"

	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

func TestMaxSizeBodyFitsSmallestMemoryBudget(t *testing.T) {
	// Random bytes are the worst case, because they do not compress.
	data := make([]byte, maxBody-64<<10)
	_, _ = rand.NewChaCha8([32]byte{}).Read(data)
	var packed bytes.Buffer
	packer := gzip.NewWriter(&packed)
	_, err := packer.Write(data)
	if err := errors.Join(err, packer.Close()); err != nil {
		t.Fatal(err)
	}

	read := func(budgetSize int64) ([]byte, error) {
		reservation := budget.New(budgetSize).NewReservation(access.Account{Name: "visitor", Public: true})
		defer reservation.Release()
		ctx := budget.NewContext(t.Context(), reservation)
		return readBody(httptest.NewRequestWithContext(ctx, http.MethodPost, "/", bytes.NewReader(packed.Bytes())), maxBody)
	}

	if body, err := read(128 << 20); err != nil || !bytes.Equal(body, data) {
		t.Errorf("with the smallest budget of a node: got %d bytes and %v, want the whole body", len(body), err)
	}

	// A smaller budget simulates events that need much more memory than the request body.
	if _, err := read(96 << 20); err == nil || errors.Is(err, errTooLarge) {
		t.Errorf("without enough memory: got %v, want a retryable error", err)
	}
}
