package sim

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client/sessions"
)

func TestSessionCachesScansAndWatchesFollowSplits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()

		withShop(ctx, t, 3, 2, func(s shop) {
			const users, maxStale = 32, time.Second
			other := mustValue(s.Dial(ctx, "10.0.1.8"))(t)
			defer other.Close()
			writer := other.Sessions()
			reader := s.sdk.Sessions()
			var watching sync.WaitGroup
			var endedEvents int
			streams := make(map[uint32][]sessions.EventKind)
			watching.Go(func() {
				for e := range reader.Watch(ctx) {
					if e.SessionID == "" {
						streams[e.Shard] = append(streams[e.Shard], e.Kind)
					} else if e.Kind == sessions.EventEnded {
						endedEvents++
					}
				}
			})
			var tokens []string
			for i := range users {
				name := fmt.Sprint("user-", i)
				tokens = append(tokens, mustValue(writer.Create(ctx, name, nil))(t).Token)
				mustValue(0, writer.PutSaved(ctx, sessions.KeyOf(name), []byte(name), time.Now().Add(time.Hour)))(t)
			}
			validate := func(want bool) {
				for range 4 {
					time.Sleep(maxStale)
					for _, token := range tokens {
						s.expect("a token is valid", mustValue(reader.Validate(ctx, token, &sessions.ValidateOptions{MaxStale: maxStale}))(t).Valid, want)
					}
				}
			}
			validate(true)

			var keys []string
			var child uint32
			for saved, err := range reader.ListSaved(ctx) {
				if keys = append(keys, mustValue(saved, err)(t).Key.String()); len(keys) == 1 {
					node := s.list()[0].running().Node
					child = mustValue(node.Split(ctx, 2, "test"))(t)
					mustValue(node.Split(ctx, child, "test"))(t)
				}
			}
			s.expect("the scan is in order", slices.IsSorted(keys), true)
			s.expect("scanned sessions", len(keys), users)

			time.Sleep(20 * time.Second) // until leadership is balanced
			validate(true)
			for _, token := range tokens {
				mustValue(writer.Logout(ctx, token, nil))(t)
			}
			validate(false)
			cancel()
			watching.Wait()
			s.expect("watched logouts", endedEvents, users)
			if kinds := streams[child]; len(streams) != 4 || kinds[0] != sessions.EventLost {
				t.Errorf("got %v, want 4 shards, and a gap at the start of shard %d", streams, child)
			}
		})
	})
}
