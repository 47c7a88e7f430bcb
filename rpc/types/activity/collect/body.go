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
	// maxBody is in bytes, before and after unpacking.
	maxBody = 8 << 20
	// maxKeyless is how much is unpacked for a request that has no write key in its headers.
	maxKeyless = 1 << 20
	// copies is how often a body is in memory at most: as bytes, as text, and as encoded events.
	copies = 4
)

var errTooLarge = errors.New("the request has more than 8 MiB or 100,000 events: send smaller batches")

// readBody returns the unpacked body. It ignores the headers, because clients label their bodies wrongly.
func readBody(r *http.Request, maxUnpacked int) ([]byte, error) {
	if r.ContentLength > maxBody {
		discard(r.Body)
		return nil, errTooLarge
	}
	body, err := readAll(r.Context(), r.Body, maxBody)
	if err != nil {
		discard(r.Body)
		return nil, err
	}

	if bytes.HasPrefix(body, []byte{0x1f, 0x8b}) {
		if body, err = gunzip(r.Context(), body, maxUnpacked); err != nil {
			return nil, err
		}
	}

	// Only the unpacked body is copied, so the copies are counted once its size is known.
	if err := reserve(r.Context(), (copies-1)*len(body)); err != nil {
		return nil, err
	}
	return body, nil
}

// gunzip unpacks a body, and releases the memory of the packed bytes.
func gunzip(ctx context.Context, packed []byte, most int) (body []byte, _ error) {
	defer budget.From(ctx).Add(-int64(len(packed)))

	unpacker, err := gzip.NewReader(bytes.NewReader(packed))
	if err == nil {
		body, err = readAll(ctx, unpacker, most)
	}
	if isDamaged := err != nil && !errors.Is(err, errTooLarge) && serve.KindOf(err) == serve.Internal; isDamaged {
		return nil, segment.ErrUnreadable
	}
	return body, err
}

// discard reads some more of a refused body, because many clients see no answer until they have sent everything.
func discard(body io.Reader) {
	began := time.Now()
	buffer := make([]byte, 16<<10)
	for left := 4 * maxBody; left > 0 && time.Since(began) < 5*time.Second; {
		n, err := body.Read(buffer)
		if left -= n; err != nil {
			return
		}
	}
}

// reserve counts memory against the request. A node with too little memory for a legal batch must not return errTooLarge, after
// which the client would discard its events.
func reserve(ctx context.Context, size int) error {
	return budget.From(ctx).Reserve(ctx, int64(size))
}

func readAll(ctx context.Context, from io.Reader, most int) ([]byte, error) {
	body, err := budget.ReadAll(ctx, from, most, 1)
	if errors.Is(err, budget.ErrTooLarge) {
		return nil, errTooLarge
	}
	return body, err
}
