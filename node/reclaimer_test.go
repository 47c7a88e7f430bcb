package node

import (
	"context"
	"errors"
	"log/slog"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

func TestReclaimerCompactsOnlyWhileNeededAndRetries(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var needed atomic.Bool
		var compactions atomic.Int32
		r := &reclaimer{
			ctx: t.Context(), log: slog.New(slog.DiscardHandler), needed: needed.Load,
			replicas: func() map[uint32]*localReplica { return nil },
			compact: func(context.Context) error {
				compactions.Add(1)
				return errors.New("no space left on device")
			},
		}
		go r.run()

		time.Sleep(time.Minute)
		if got := compactions.Load(); got != 0 {
			t.Errorf("compactions with enough free space = %d, want 0", got)
		}

		needed.Store(true)
		time.Sleep(3 * reclaimEvery)
		if got := compactions.Load(); got < 2 {
			t.Errorf("compactions on a full disk = %d, want at least 2", got)
		}
	})
}

// Followers may still need the newest entries. Without them, they would need a snapshot.
func TestReclaimerKeepsEntriesOfLastInterval(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		m := openLoneReplica(t, 1, openMemState(t), true)
		write := func() {
			for range 5 {
				mustSucceed(t, incrementCounter(t.Context(), m))
			}
		}

		// Each round blocks until the test sends it the result of needed.
		rounds := make(chan bool)
		defer close(rounds)
		r := &reclaimer{
			ctx: t.Context(), log: slog.New(slog.DiscardHandler),
			needed:   func() bool { return <-rounds },
			replicas: func() map[uint32]*localReplica { return map[uint32]*localReplica{1: m} },
			compact:  func(context.Context) error { return nil },
		}
		go r.run()

		write()
		rounds <- false
		synctest.Wait()
		want := m.Applied().Index

		write()
		rounds <- true
		time.Sleep(reclaimEvery)
		if got := m.Status().First; got != want {
			t.Errorf("first index = %d, want %d, the applied index of the previous round", got, want)
		}
	})
}
