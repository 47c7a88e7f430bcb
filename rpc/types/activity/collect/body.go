package collect

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"time"

	"github.com/klauspost/compress/gzip"

	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/activity/segment"
)

const (
	// maxBody limits the size of a body in bytes, both before and after decompression.
	maxBody = 8 << 20
	// maxKeylessBody limits the decompressed size of a request that has no write key in its headers.
	maxKeylessBody = 1 << 20
	// memoryFactor is the maximum number of copies of a body in memory: as bytes, as a string, and as encoded events.
	memoryFactor = 4
)

var errTooLarge = errors.New("the request has more than 8 MiB or 100,000 events: send smaller batches")

// readBody returns the decompressed body. It ignores the content headers, because clients often set them incorrectly.
func readBody(r *http.Request, maxUnpacked int) ([]byte, error) {
	if r.ContentLength > maxBody {
		drainBody(r.Body)
		return nil, errTooLarge
	}
	body, err := readAll(r.Context(), r.Body, maxBody)
	if err != nil {
		drainBody(r.Body)
		return nil, err
	}

	if bytes.HasPrefix(body, []byte{0x1f, 0x8b}) {
		if body, err = gunzip(r.Context(), body, maxUnpacked); err != nil {
			return nil, err
		}
	}

	// Reserve memory for the copies that will be made of the body. They depend on the decompressed size, which is only known now.
	if err := reserve(r.Context(), (memoryFactor-1)*len(body)); err != nil {
		return nil, err
	}
	return body, nil
}

// gunzip decompresses a body and releases the memory reserved for the compressed bytes.
func gunzip(ctx context.Context, packed []byte, limit int) (body []byte, _ error) {
	defer budget.FromContext(ctx).ForceReserve(-int64(len(packed)))

	unpacker, err := gzip.NewReader(bytes.NewReader(packed))
	if err == nil {
		body, err = readAll(ctx, unpacker, limit)
	}
	if isDamaged := err != nil && !errors.Is(err, errTooLarge) && serve.KindOf(err) == serve.Internal; isDamaged {
		return nil, segment.ErrMalformed
	}
	return body, err
}

// drainBody drains part of a rejected body, because many clients do not read the response until they have sent the whole request.
func drainBody(body io.Reader) {
	began := time.Now()
	buffer := make([]byte, 16<<10)
	for left := 4 * maxBody; left > 0 && time.Since(began) < 5*time.Second; {
		n, err := body.Read(buffer)
		if left -= n; err != nil {
			return
		}
	}
}

// reserve charges memory to the request. If the node has too little memory for a valid batch, the error must not be errTooLarge,
// which would make the client discard its events.
func reserve(ctx context.Context, size int) error {
	return budget.FromContext(ctx).Reserve(ctx, int64(size))
}

func readAll(ctx context.Context, from io.Reader, limit int) ([]byte, error) {
	body, err := budget.ReadAll(ctx, from, limit, 1)
	if errors.Is(err, budget.ErrTooLarge) {
		return nil, errTooLarge
	}
	return body, err
}
