package sim

import (
	"context"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client/admin/backup"
	restore "github.com/holdfastdb/holdfast/rpc/operations/restore/load"
	stored "github.com/holdfastdb/holdfast/storage/backup"
)

func (c *Cluster) splitInOrder(t *testing.T, shards ...uint32) {
	ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
	defer cancel()

	for _, id := range shards {
		if _, err := c.list()[0].running().Node.Split(ctx, id, "test"); err != nil {
			t.Errorf("split shard %d: %v", id, err)
		}
	}
}

func TestBackupDuringSplitContainsParentAndChildRows(t *testing.T) {
	withChain(t, false, func(t *testing.T, c *chain) {
		time.Sleep(10 * time.Second) // until leadership is balanced
		for range 60 {
			c.extend(0)
		}

		for i := range 6 {
			var splitting sync.WaitGroup
			splitting.Go(func() { c.splitInOrder(t, uint32(i+1)) })
			time.Sleep(time.Duration(i*i) * time.Millisecond)
			if _, err := c.backUp(nil); err != nil {
				t.Error(err)
			}
			splitting.Wait()
		}
	})
}

func TestBackupOfSplitShardsRestoresIntoOtherSplitShards(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Minute)
		defer cancel()

		dir := t.TempDir()
		var list []customer
		withShop(ctx, t, 1, 2, func(s shop) {
			list = s.populate(ctx)
			time.Sleep(5 * time.Second) // until the clicks are stored
			s.splitInOrder(t, 2, 1, 4)
			mustValue(backup.Create(ctx, s.sdk.Conn(), dir, nil))(t)
		})

		b := mustValue(stored.Open(ctx, dir, "", nil))(t)
		defer b.Close()

		withShop(ctx, t, 3, 1, func(s shop) {
			s.splitInOrder(t, 1, 1, 1)
			mustValue(restore.Run(ctx, s.sdk.Conn(), b, restore.Options{}))(t)
			s.splitInOrder(t, 2)
			s.sdk = mustValue(s.Dial(ctx, "10.0.1.7"))(t)
			defer s.sdk.Close()

			for _, c := range list {
				s.verifyCustomer(ctx, c)
			}

			var exposures uint32
			for _, r := range mustValue(s.sdk.Flags().Set("restored", nil).GetExperimentResults(ctx, "sale", nil))(t).Results {
				exposures += r.Exposures
			}

			s.expect("exposures", exposures, customers)
		})
	})
}
