package sessions_test

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/internal/fakeclient"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// startWatch runs Watch until the test ends. next returns the next event, or false if there is none within a minute.
func startWatch(t *testing.T, c *client.Client) (next func() (sessions.Event, bool)) {
	t.Helper()
	ctx, stop := context.WithCancel(t.Context())

	events := make(chan sessions.Event, 100)
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		for e := range c.Sessions().Watch(ctx) {
			events <- e
		}
	}()

	t.Cleanup(func() {
		stop()
		<-ended
	})

	return func() (sessions.Event, bool) {
		select {
		case e := <-events:
			return e, true
		case <-time.After(time.Minute):
			return sessions.Event{}, false
		}
	}
}

// expect reads len(want) events and compares them with want, ignoring order.
func expect(t *testing.T, next func() (sessions.Event, bool), want ...string) {
	t.Helper()
	var got []string
	for range want {
		e, ok := next()
		if !ok {
			break
		}

		got = append(got, fmt.Sprintf("%d %s %s", e.Shard, e.Kind, e.SessionID))
		if want := sessions.UserKeyOf("alice"); e.SessionID != "" && e.User != want {
			t.Errorf("the event has the user %x, want %x", e.User, want)
		}
		if (e.Kind == sessions.EventLost) != (e.Err != nil) {
			t.Errorf("unexpected event %+v", e)
		}
	}

	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Fatalf("got %q, want %q", got, want)
	}
}

func TestWatchYieldsEventsAndReportsGaps(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		r := newFakeSessions(f)
		token, id := r.login("alice", nil)
		next := startWatch(t, fakeclient.Dial(f, 0))
		expect(t, next, "1 followed ", "2 followed ")
		r.revoke(token) // the fake sends the event on the streams of both shards

		expect(t, next, "1 ended "+id, "2 ended "+id)
		if e, ok := next(); ok {
			t.Fatalf("unexpected event %+v", e)
		}

		r.cutStreams()
		expect(t, next, "1 lost ", "2 lost ", "1 followed ", "2 followed ")
		r.repeatEvent(id) // as a new leader may do
		if e, ok := next(); ok {
			t.Fatalf("got the event twice: %+v", e)
		}

		r.set(func() { r.streamsHang = true })
		start := time.Now()
		expect(t, next, "1 lost ", "2 lost ")
		if silent := time.Since(start); silent > 10*time.Second {
			t.Errorf("a silent leader was noticed after %v, want at most 10s", silent)
		}

		r.set(func() { r.streamsHang = false })
		expect(t, next, "1 followed ", "2 followed ")
	})
}

func TestWatchKeepsStreamWithSlowConsumer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1")
		newFakeSessions(f)
		c := fakeclient.Dial(f, 0)
		ctx, stop := context.WithTimeout(t.Context(), 3*time.Minute)
		defer stop()

		for e := range c.Sessions().Watch(ctx) {
			if e.Kind != sessions.EventFollowed {
				t.Errorf("unexpected event %+v", e)
			}
			time.Sleep(time.Minute)
		}

		if ctx.Err() == nil {
			t.Error("Watch returned before its context was done")
		}
	})
}

func TestWatchStopsOnBreakOrClientClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) { // fails if goroutines are left
		f := fake.New(t, "n1")
		newFakeSessions(f)

		c := fakeclient.Dial(f, 0)
		for range c.Sessions().Watch(t.Context()) {
			break
		}

		time.AfterFunc(time.Second, func() { _ = c.Close() })
		for e := range c.Sessions().Watch(t.Context()) {
			if e.Kind != sessions.EventFollowed && e.Kind != sessions.EventLost {
				t.Errorf("unexpected event %+v", e)
			}
		}

		for e := range c.Sessions().Watch(t.Context()) {
			t.Errorf("event of a closed client: %+v", e)
		}
	})
}
