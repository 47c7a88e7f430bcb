package quota

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func container(usage *Usage) Container {
	return Container{ID: "c", Kind: "space", Quota: 100, Measure: func(context.Context) (Usage, error) { return *usage, nil }}
}

func TestInFlightWritesCountAgainstQuota(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tracker Tracker
		c := container(&Usage{Used: 30})
		done, err := tracker.Reserve(t.Context(), c, 60)
		if err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Minute)
		if _, err := tracker.Reserve(t.Context(), c, 20); !errors.As(err, new(ExceededError)) || serve.KindOf(err) != serve.Exhausted {
			t.Errorf("got %v beyond the quota, want an ExceededError of the kind Exhausted", err)
		}

		done() // the write has failed
		time.Sleep(maxAgeToReject)
		if _, err := tracker.Reserve(t.Context(), c, 70); err != nil {
			t.Errorf("got %v after a failed write, want its reservation to be released", err)
		}
	})
}

func TestPendingDeletionsStopPublicClientsFirst(t *testing.T) {
	for _, test := range []struct {
		pending                int64
		isPublic, wantAdmitted bool
	}{{190, true, true}, {191, true, false}, {290, false, true}, {291, false, false}} {
		ctx := access.With(t.Context(), &access.Principal{Public: test.isPublic})
		_, err := new(Tracker).Reserve(ctx, container(&Usage{PendingDeletion: test.pending}), 10)
		if (err == nil) != test.wantAdmitted {
			t.Errorf("%+v: Reserve() = %v", test, err)
		}
	}
}

func TestUnresponsiveShardDelaysOnlyOneWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var tracker Tracker
		c := container(&Usage{Used: 90})
		if _, err := tracker.Reserve(t.Context(), c, 1); err != nil {
			t.Fatal(err)
		}

		time.Sleep(maxAge)
		c.Measure = func(ctx context.Context) (Usage, error) {
			<-ctx.Done()
			return Usage{}, ctx.Err()
		}
		go func() { _, _ = tracker.Reserve(t.Context(), c, 1) }()
		synctest.Wait()

		began := time.Now()
		if _, err := tracker.Reserve(t.Context(), c, 1); err != nil || time.Since(began) != 0 {
			t.Errorf("got %v after %v, want no error and no wait", err, time.Since(began))
		}
		if _, err := tracker.Reserve(t.Context(), c, 10); err == nil {
			t.Error("the failed measurement has replaced the previous one")
		}
	})
}

type nodeAtLevel struct {
	serve.Node
	level int
}

func (n nodeAtLevel) Topology() *catalog.Topology {
	return &catalog.Topology{Nodes: []catalog.Node{{ID: "n1", State: catalog.Active, Level: n.level}}}
}

func TestNoQuotaIsStoredDuringRollingUpgrade(t *testing.T) {
	older := nodeAtLevel{level: fsm.IsolationLevel - 1}
	current := nodeAtLevel{level: fsm.IsolationLevel}
	if got := Initial(older, false); got != nil {
		t.Errorf("a new container got the quota %d, want none", *got)
	}

	if err := Check(older, new(int64(1))); !errors.Is(err, fsm.ErrTooNew) {
		t.Errorf("got %v for a quota, want ErrTooNew", err)
	}
	if got := Initial(current, true); got == nil || *got != DefaultInBucket {
		t.Errorf("got the quota %v after the upgrade, want the default", got)
	}
}
