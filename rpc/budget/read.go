package budget

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// ErrTooLarge means that a body exceeds its size limit, or needs more memory than a single request may reserve.
var ErrTooLarge = errors.New("the body is too large")

// readTimeout keeps slow senders from holding memory indefinitely.
const readTimeout = time.Minute

var errSlow = errors.New("the body did not arrive within a minute")

// ReadAll reads a body of at most maxBytes. It reserves memory on the reservation in ctx as its buffer grows, so a sender cannot tie up
// much more memory than it has sent. copies is the number of bytes to reserve per byte of buffer, which covers the caller's decoded
// copies. ReadAll fails if the body is still arriving after a minute.
func ReadAll(ctx context.Context, from io.Reader, maxBytes, copies int) ([]byte, error) {
	const firstStep, growth = 4 << 10, 3
	var body []byte
	for began := time.Now(); ; {
		if len(body) == cap(body) {
			step := min(max(firstStep, growth*len(body)), maxBytes+1-len(body))
			err := FromContext(ctx).Reserve(ctx, int64(copies*step))
			if rejection, ok := errors.AsType[*fsm.Error](err); ok && rejection.Code == fsm.Invalid {
				return nil, ErrTooLarge
			}
			if err != nil {
				return nil, err
			}
			body = slices.Grow(body, step)
		}

		n, err := from.Read(body[len(body):cap(body)])
		body = body[:len(body)+n]
		switch {
		case len(body) > maxBytes:
			return nil, ErrTooLarge
		case errors.Is(err, io.EOF):
			return body, nil
		case err != nil:
			return nil, err
		case time.Since(began) > readTimeout:
			return nil, errSlow
		}
	}
}
