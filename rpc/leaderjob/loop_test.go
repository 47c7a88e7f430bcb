package leaderjob_test

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestLoopBacksOffAfterFailuresAndScansAgainAfterMissedEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil)
		defer c.Close()

		start := time.Now()
		results := []error{errors.New("1"), errors.New("2"), errors.New("3"), fsm.Errorf(fsm.Moved, "split"), nil}
		var visits []time.Duration
		var failures []int
		loop := leaderjob.Loop{
			Scan: func(_ context.Context, add func(string)) error {
				add("key")
				return nil
			},
			Visit: func(context.Context, string) (time.Duration, error) {
				visits = append(visits, time.Since(start))
				return leaderjob.NoRequeue, results[len(visits)-1]
			},
			MinBackoff: time.Second, MaxBackoff: 2 * time.Second,
			OnFailure: func(_ error, n int) { failures = append(failures, n) },
		}

		ctx, stop := context.WithCancel(t.Context())
		var running sync.WaitGroup
		replica, _ := c.Replica(1)
		running.Go(func() { loop.Run(ctx, replica) })

		time.Sleep(time.Minute)
		c.Shard(1).ReportWatchGap()
		time.Sleep(time.Minute)
		stop()
		running.Wait()

		if want := []time.Duration{0, time.Second, 3 * time.Second, 5 * time.Second, time.Minute}; !slices.Equal(visits, want) {
			t.Errorf("got visits at %v, want %v", visits, want)
		}
		if want := []int{1, 2, 3}; !slices.Equal(failures, want) {
			t.Errorf("got the failure counts %v, want %v", failures, want)
		}
	})
}
