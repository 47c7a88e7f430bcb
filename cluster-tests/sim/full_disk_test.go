package sim

import (
	"errors"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/api/apierror"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/queues"
)

// If two of the three nodes have full disks, the third becomes the leader, and must reject writes because its followers' disks are full.
func TestFullDisksRejectNewDataAndAcceptDeletes(t *testing.T) {
	for _, full := range []int{2, 3} {
		t.Run(fmt.Sprint(full), func(t *testing.T) {
			withWorker(t, 3, func(s *workerFixture) { checkFullDiskBehavior(s, s.list()[:full]) })
		})
	}
}

// checkFullDiskBehavior fills the disks of the nodes and checks which operations the cluster still accepts.
func checkFullDiskBehavior(s *workerFixture, nodes []*server) {
	t, ctx, c := s.t, s.t.Context(), s.consumer
	must := func(_ any, err error) { t.Helper(); s.must(err) }
	expectDiskFull := func(_ any, err error) {
		t.Helper()
		if r, ok := errors.AsType[*apierror.Error](err); !ok || r.Reason != "DISK_FULL" || !errors.Is(err, client.ErrExhausted) {
			t.Errorf("got %v, want ErrExhausted with the reason DISK_FULL", err)
		}
	}
	fill := func(full bool) {
		for _, n := range nodes {
			n.currentDisk().Fill(full)
		}
		time.Sleep(10 * time.Second)
	}
	countAuditRecords := func() (n int) {
		for record, err := range c.Audit().List(ctx, nil) {
			must(record, err)
			n++
		}
		return n
	}
	login, err := c.Sessions().Create(ctx, "alice", nil)
	s.must(err)
	link, err := c.Links().Create(ctx, "https://example.com/", nil)
	s.must(err)
	must(c.Flags().Set("shop", nil).Put(ctx, "f", flags.Boolean(true), nil))
	s.fill("q", 20)
	purged := s.fill("purged", 20)

	fill(true)
	expectDiskFull(c.Sessions().Create(ctx, "alice", nil))
	expectDiskFull(c.Links().Create(ctx, "https://example.com/", nil))
	if v, err := c.Sessions().Validate(ctx, login.Token, nil); err != nil || !v.Valid {
		t.Errorf("got %+v and %v, want a valid session", v, err)
	}
	must(c.Sessions().Logout(ctx, login.Token, nil))
	must(c.Sessions().RevokeUser(ctx, "alice", nil))
	must(c.Sessions().EraseUser(ctx, "alice"))
	s.must(c.Links().Delete(ctx, link.ShortCode, nil))
	must(c.Links().EraseUser(ctx, "alice"))
	s.must(c.Queues().Delete(ctx, purged))
	before := countAuditRecords()
	must(c.Flags().Set("shop", nil).Kill(ctx, "f", &flags.KillOptions{Variant: "off"}))
	if countAuditRecords() <= before {
		t.Error("Flags.Kill wrote no audit record")
	}
	tasks, err := c.Queues().Lease(ctx, "q", &queues.LeaseOptions{Max: 20})
	if len(tasks) != 20 {
		t.Fatalf("leased %d tasks (%v), want 20", len(tasks), err)
	}
	var calls sync.WaitGroup // concurrent calls share frames
	for _, task := range tasks {
		calls.Go(func() { expectDiskFull(c.Queues().Enqueue(ctx, "q", "", nil, nil)) })
		calls.Go(func() {
			if _, err := c.Queues().Complete(ctx, task); err != nil {
				t.Error(err)
			}
		})
	}
	calls.Wait()

	fill(false)
	must(c.Sessions().Create(ctx, "alice", nil))
	must(c.Links().Create(ctx, "https://example.com/", nil))
	s.fill("q", 1)
}
