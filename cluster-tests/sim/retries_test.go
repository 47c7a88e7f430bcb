package sim

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// A node is cut off in the middle of a write, at each of its steps in turn. What it sends meanwhile arrives when the partition heals,
// long after the SDK's retry through another node has returned and the client has written again.
func TestDelayedAttemptDoesNotOverwriteALaterWrite(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 2}, func(o *operator) {
		ctx := t.Context()
		o.ok(o.sdk.Suggest("shop").Put(ctx, nil))

		var retried int
		for i := range 60 {
			sdk, err := o.Dial(ctx, clientIPs[1]) // a new client calls the first node
			o.must(err)

			index := sdk.Suggest("shop")
			user := fmt.Sprint("user", i)
			o.ok(index.User(ctx, user)) // to connect

			healed := make(chan func(), 1)
			time.AfterFunc(time.Duration(i)*100*time.Microsecond, func() { healed <- o.cutOff(o.list()[0], false, true) })

			begin := time.Now()
			o.must(index.Prefer(ctx, user, "first"))
			if time.Since(begin) > time.Second {
				retried++
			}

			o.must(index.Prefer(ctx, user, "second"))
			(<-healed)()
			time.Sleep(3 * time.Second)
			o.awaitHealthy()

			got, err := index.User(ctx, user)
			o.must(err)
			if !slices.Equal(got.Categories, []string{"second"}) {
				t.Errorf("round %d: got %q, want the second write", i, got.Categories)
			}
			o.must(sdk.Close())
		}

		if retried < 10 {
			t.Errorf("only %d writes were retried, so the test checks too little", retried)
		}
	})
}
