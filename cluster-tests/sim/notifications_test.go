package sim

import (
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"maps"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

func (s *workerFixture) putInboxTemplate() *notifications.Service {
	api := s.consumer.Notifications()
	_, err := api.PutTemplate(s.t.Context(), "note", notifications.TemplateConfig{
		Channels: []notifications.Channel{notifications.InApp}, Content: []notifications.Content{{Body: "Hello"}},
	})
	s.must(err)
	return api
}

// killLeaderOf drops responses for a moment, kills the leader of the key's shard, and restarts that node.
func (s *workerFixture) killLeaderOf(key string) {
	shard, _ := s.list()[0].running().Node.ShardOf(key)
	leader := s.leader(shard)
	stopDropping := s.dropResponses()
	time.Sleep(50 * time.Millisecond)
	leader.kill()
	stopDropping()
	time.Sleep(3 * time.Second)
	leader.start()
	s.must(s.WaitHealthy(s.t.Context()))
}

func TestFrequencyCapHoldsAcrossNodesAndLeaderKill(t *testing.T) {
	withWorker(t, 3, func(s *workerFixture) {
		ctx := s.t.Context()
		api := s.putInboxTemplate()
		s.must(api.PutPreferences(ctx, "ann", notifications.Preference{Category: "*", Channel: "*", FrequencyCap: 3}))

		var sending sync.WaitGroup
		for i := range 50 {
			addrs := []string{fmt.Sprintf("%s:%d", s.list()[i%3].ip, grpcPort)}
			sdk, err := client.Dial(ctx, client.Config{Addrs: addrs, Timeout: time.Minute, Dial: s.net.Host(fmt.Sprint("10.0.2.", i+1)).Dial})
			s.must(err)
			defer sdk.Close()

			sending.Go(func() {
				time.Sleep(time.Duration(i) * 2 * time.Millisecond)

				// Every other call has an idempotency key, so the SDK sends it to the node that it dialed instead of to the leader.
				opts := &notifications.SendOptions{Key: []string{"", fmt.Sprint(i)}[i%2]}
				if _, err := sdk.Notifications().Send(ctx, "note", []string{"ann"}, opts); err != nil {
					s.t.Error(err)
				}
			})
		}

		s.killLeaderOf("ann")
		sending.Wait()
		time.Sleep(5 * time.Second)

		got := make(map[string]int)
		for n, err := range api.ListLog(ctx, "ann") {
			s.must(err)
			got[string(n.Deliveries[0].State)+" "+n.Deliveries[0].Reason]++
		}

		inbox, err := client.Collect(api.ListInbox(ctx, "ann", nil))
		if want := map[string]int{"delivered ": 3, "skipped capped": 47}; err != nil || !maps.Equal(got, want) || len(inbox) != 3 {
			s.t.Errorf("got %v, %d items and %v, want %v and three items", got, len(inbox), err, want)
		}
	})
}

// BULK_USERS sets the number of recipients. With 100000, the test takes a few minutes.
func TestBulkSendReachesEachUserOnceAcrossLeaderKillAndSplit(t *testing.T) {
	testenv.Slow(t)
	users, _ := strconv.Atoi(cmp.Or(os.Getenv("BULK_USERS"), "8000"))
	withWorker(t, 3, func(s *workerFixture) {
		ctx := s.t.Context()
		api := s.putInboxTemplate()

		eachUser := func(do func(user string) error) {
			var all errgroup.Group
			all.SetLimit(200)
			for i := range users {
				all.Go(func() error { return do(fmt.Sprint("user", i)) })
			}
			s.must(all.Wait())
		}

		eachUser(func(user string) error { return errorOf(api.PutProfile(ctx, user, notifications.ProfileConfig{})) })
		job, err := api.SendToAll(ctx, "note", nil)
		s.must(err)

		status := func() *notifications.Job {
			status, err := api.GetJob(ctx, job.JobID)
			s.must(err)
			return status
		}

		for status().Recipients == 0 {
			time.Sleep(time.Millisecond)
		}

		recipientsBeforeFaults := status().Recipients
		var splitting sync.WaitGroup
		splitting.Go(func() { // split the first shard, which the bulk send is currently working through
			if _, err := s.list()[0].running().Node.Split(ctx, 1, "test"); err != nil {
				s.t.Log("Split returned:", err)
			}
		})

		id, _ := hex.DecodeString(job.JobID)
		s.killLeaderOf(keyInSlot(binary.BigEndian.Uint16(id)))
		splitting.Wait()

		for begin := time.Now(); status().State != notifications.JobCompleted && time.Since(begin) < 10*time.Minute; {
			time.Sleep(time.Second)
		}

		shards := len(s.list()[0].running().Node.Topology().Shards)
		if got := status(); got.Recipients != users || got.Deliveries[0].Delivered != users || recipientsBeforeFaults > users/2 || shards != 4 {
			s.t.Errorf("got %+v in %d shards, with %d recipients before the faults; want %d items in 4 shards", got, shards, recipientsBeforeFaults, users)
		}

		eachUser(func(user string) error {
			inbox, err := client.Collect(api.ListInbox(ctx, user, nil))
			if err == nil && len(inbox) != 1 {
				return fmt.Errorf("%s has %d items, want 1", user, len(inbox))
			}
			return err
		})
	})
}

func keyInSlot(slot uint16) string {
	for i := 0; ; i++ {
		if key := strconv.Itoa(i); routing.Slot(key) == slot {
			return key
		}
	}
}

func TestJobCanBeCancelledWhileAnyNodeIsCutOff(t *testing.T) {
	withWorker(t, 3, func(s *workerFixture) {
		ctx := s.t.Context()
		api := s.putInboxTemplate()
		o := &operator{Cluster: s.Cluster, t: s.t}
		for _, isolated := range s.list() {
			job, err := api.Send(ctx, "note", []string{"ann", "bob"}, &notifications.SendOptions{At: time.Now().Add(time.Hour)})
			s.must(err)

			// Connect the SDK through the node that is about to be isolated.
			sdk, err := client.Dial(ctx, client.Config{Addrs: []string{fmt.Sprintf("%s:%d", isolated.ip, grpcPort)}, Dial: s.net.Host("10.0.2.1").Dial})
			s.must(err)
			defer sdk.Close()

			heal := o.isolate(isolated)
			if status, err := sdk.Notifications().CancelJob(ctx, job.JobID); err != nil || status.State != notifications.JobCancelled {
				s.t.Errorf("without %s: got %+v and %v, want a cancelled job", isolated.ip, status, err)
			}

			heal()
			s.must(s.WaitHealthy(ctx))
		}
	})
}
