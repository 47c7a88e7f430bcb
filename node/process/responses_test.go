package process_test

import (
	"strings"
	"sync"
	"testing"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/sessions"
)

func TestSDKRetriesQueriesWhenResponseFrameIsFull(t *testing.T) {
	const logins, lists = 100, 64 // the List responses total 12 MB
	all := holdfasttest.Start(t, 1).Client().Sessions()
	for range logins {
		if _, err := all.Create(t.Context(), "ann", &sessions.CreateOptions{Device: map[string]any{"agent": strings.Repeat("x", 2000)}}); err != nil {
			t.Fatal(err)
		}
	}

	var callers sync.WaitGroup
	for range lists {
		callers.Go(func() {
			if list, err := client.Collect(all.List(t.Context(), "ann")); err != nil || len(list) != logins {
				t.Errorf("got %d sessions and the error %v, want %d", len(list), err, logins)
			}
		})
	}
	callers.Wait()
}
