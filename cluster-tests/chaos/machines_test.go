package chaos

import (
	"errors"
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/client"
)

func TestAwaitResponseRequiresResponseFromShard(t *testing.T) {
	for name, c := range map[string]struct{ first, later, want error }{
		"success":                     {nil, client.ErrUnavailable, nil},
		"an item has ended":           {client.ErrNotFound, client.ErrUnavailable, nil},
		"an item has changed":         {fmt.Errorf("save: %w", client.ErrConflict), client.ErrUnavailable, nil},
		"one user is at a limit":      {client.ErrExhausted, nil, nil},
		"the node rejects every step": {client.ErrExhausted, client.ErrExhausted, client.ErrExhausted},
		"unavailable":                 {client.ErrUnavailable, nil, client.ErrUnavailable},
		"no response":                 {client.ErrOutcomeUnknown, nil, client.ErrOutcomeUnknown},
	} {
		next := c.first
		got := awaitResponse(func() error {
			err := next
			next = c.later
			return err
		})
		if !errors.Is(got, c.want) {
			t.Errorf("%s: got %v, want %v", name, got, c.want)
		}
	}
}
