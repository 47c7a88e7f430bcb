package check

import (
	"context"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Rejection is an invalid item of a batch.
type Rejection struct {
	// Index is the position of the item in the request, starting at 0.
	Index  uint32
	Reason string
}

// Batch calls accept for each item of the list named field, and returns the items for which accept returned an Invalid error, plus
// those in unreadable, which is the request's field of that name. Rejections also add a warning to the response.
//
// Batch returns an error if every item is rejected, or if accept returns an error of another kind, such as a denial.
func Batch[T any](ctx context.Context, field string, items []T, unreadable map[uint32]string, accept func(T) error) ([]Rejection, error) {
	var rejected []Rejection
	for i, item := range items {
		err := Readable(unreadable, i)
		if err == nil {
			err = accept(item)
		}

		switch {
		case err == nil:
		case serve.KindOf(err) == serve.Invalid:
			rejected = append(rejected, Rejection{uint32(i), err.Error()})
		default:
			return nil, err
		}
	}

	if len(rejected) == 0 {
		return nil, nil
	}

	first := rejected[0]
	if len(rejected) == len(items) {
		return nil, serve.Invalidf("%s has no valid entry; the first one: %s", field, first.Reason)
	}

	serve.Warnf(ctx, "skipped %d of %d %s, such as %s[%d]: %s", len(rejected), len(items), field, field, first.Index, first.Reason)
	return rejected, nil
}

// Readable returns an Invalid error if the item at index i of a batch is only a placeholder for one that could not be decoded.
// unreadable is the request's field of that name.
func Readable(unreadable map[uint32]string, i int) error {
	if reason, found := unreadable[uint32(i)]; found {
		return serve.Invalidf("%.500s", strings.ToValidUTF8(reason, "?"))
	}
	return nil
}
