package sim

import (
	"fmt"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/links"
)

func TestLinksAreCreatedRenamedAndTakenDownWhileShardsSplit(t *testing.T) {
	withLink(t, func(w *site, nodes []*server) {
		t, ctx := w.t, w.t.Context()
		sdk, err := w.Dial(ctx, clientIPs[1])
		if err != nil {
			t.Error(err)
			return
		}
		defer sdk.Close()
		var writers sync.WaitGroup
		var stop atomic.Bool
		created := make([][]string, 4)
		for i := range created {
			writers.Go(func() {
				for ; !stop.Load(); time.Sleep(5 * time.Millisecond) {
					l, err := sdk.Links().Create(ctx, oldTarget, &links.CreateOptions{UserID: "alice"})
					if err == nil && i%2 == 0 {
						l, err = sdk.Links().Update(ctx, l.ShortCode, &links.UpdateOptions{Alias: fmt.Sprint("new-", l.ShortCode)})
					}

					if err != nil {
						t.Error(err)
						return
					}
					created[i] = append(created[i], l.ShortCode)
				}
			})
		}
		for shard := range uint32(3) { // each split moves the link /docs to the newly created shard
			w.warm(nodes...)
			w.warm(nodes...)
			if _, err := nodes[0].running().Node.Split(ctx, shard+1, "test"); err != nil {
				t.Error(err)
			}

			w.change(nodes[shard], "POST", "/docs/takedown", `{}`)
			w.expect(http.StatusGone, "", nodes...)
			w.change(nodes[shard], "POST", "/docs/takedown", `{"lift": true}`)
		}
		stop.Store(true)
		writers.Wait()

		var got []string
		for l, err := range sdk.Links().List(ctx, &links.ListOptions{UserID: "alice"}) {
			if err != nil {
				t.Error(err)
				break
			}
			got = append(got, l.ShortCode)
		}
		want := slices.Sorted(slices.Values(slices.Concat(created...)))
		if slices.Sort(got); len(want) == 0 || !slices.Equal(got, want) {
			t.Errorf("List returned %d links, which differ from the %d links that were created", len(got), len(want))
		}
		if n, err := sdk.Links().EraseUser(ctx, "alice"); err != nil || n != len(want) {
			t.Errorf("erased %d links with error %v, want %d", n, err, len(want))
		}
		time.Sleep(staleBound)
		if l, err := sdk.Links().Get(ctx, "docs", nil); err != nil || l.Clicks != 21 {
			t.Errorf("got %+v with error %v, want 21 clicks", l, err)
		}
	})
}
