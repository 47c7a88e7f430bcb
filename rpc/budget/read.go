package budget

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

// ErrTooLarge means that a body is longer than allowed, or that there can never be room for it.
var ErrTooLarge = errors.New("the body is too large")

// maxSending keeps slow senders from holding memory for long.
const maxSending = time.Minute

var errSlow = errors.New("the body did not arrive within a minute")

// ReadAll reads a body of at most most bytes. It reserves copies bytes of the request's claim for each one as they arrive, so that
// a sender cannot hold much more than it has sent.
func ReadAll(ctx context.Context, from io.Reader, most, copies int) ([]byte, error) {
	const firstStep, growth = 4 << 10, 3
	var body []byte
	for began := time.Now(); ; {
		if len(body) == cap(body) {
			step := min(max(firstStep, growth*len(body)), most+1-len(body))
			err := From(ctx).Reserve(ctx, int64(copies*step))
			if refusal, ok := errors.AsType[*fsm.Error](err); ok && refusal.Code == fsm.Invalid {
				return nil, ErrTooLarge
			}
			if err != nil {
				return nil, err
			}
			body = slices.Grow(body, step)
		}

		n, err := from.Read(body[len(body):cap(body)])
		switch body = body[:len(body)+n]; {
		case len(body) > most:
			return nil, ErrTooLarge
		case errors.Is(err, io.EOF):
			return body, nil
		case err != nil:
			return nil, err
		case time.Since(began) > maxSending:
			return nil, errSlow
		}
	}
}
