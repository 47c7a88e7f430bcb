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

func (s *workerFixture) putInboxTemplate() *notifications.Notifications {
	api := s.consumer.Notifications()
	_, err := api.PutTemplate(s.t.Context(), &notifications.Template{
		TemplateId: "note", Channels: []string{notifications.InApp}, Content: []*notifications.Content{{Body: "Hello"}},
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
		s.must(api.PutPreferences(ctx, "ann", &notifications.Preference{Category: "*", Channel: "*", Settings: &notifications.Settings{FrequencyCap: 3}}))

		var sending sync.WaitGroup
		for i := range 50 {
			addrs := []string{fmt.Sprintf("%s:%d", s.list()[i%3].ip, grpcPort)}
			sdk, err := client.Dial(ctx, client.Config{Addrs: addrs, Timeout: time.Minute, Dial: s.net.Host(fmt.Sprint("10.0.2.", i+1)).Dial})
			s.must(err)
			defer sdk.Close()

			sending.Go(func() {
				time.Sleep(time.Duration(i) * 2 * time.Millisecond)

				// Every other call has an idempotency key, so the SDK sends it to the node that it dialed instead of to the leader.
				if _, err := sdk.Notifications().Send(ctx, notifications.Message{Template: "note", Key: []string{"", fmt.Sprint(i)}[i%2]}, "ann"); err != nil {
					s.t.Error(err)
				}
			})
		}

		s.killLeaderOf("ann")
		sending.Wait()
		time.Sleep(5 * time.Second)

		got := make(map[string]int)
		for n, err := range api.Log(ctx, "ann") {
			s.must(err)
			got[n.Deliveries[0].State+" "+n.Deliveries[0].Reason]++
		}

		inbox, err := api.Inbox(ctx, "ann", "")
		if want := map[string]int{"delivered ": 3, "skipped capped": 47}; err != nil || !maps.Equal(got, want) || len(inbox.Items) != 3 {
			s.t.Errorf("got %v, the inbox {%v} and %v, want %v and three items", got, inbox, err, want)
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

		eachUser(func(user string) error { return api.PutProfile(ctx, &notifications.Profile{UserId: user}) })
		job, err := api.SendToAll(ctx, notifications.Message{Template: "note"})
		s.must(err)

		status := func() *notifications.Status {
			status, err := api.Status(ctx, job.JobId)
			s.must(err)
			return status
		}

		for status().TotalRecipients == 0 {
			time.Sleep(time.Millisecond)
		}

		recipientsBeforeFaults := status().TotalRecipients
		var splitting sync.WaitGroup
		splitting.Go(func() { // split the first shard, which the bulk send is currently working through
			if _, err := s.list()[0].running().Node.Split(ctx, 1, "test"); err != nil {
				s.t.Log("Split returned:", err)
			}
		})

		id, _ := hex.DecodeString(job.JobId)
		s.killLeaderOf(keyInSlot(binary.BigEndian.Uint16(id)))
		splitting.Wait()

		for begin := time.Now(); status().Status != "completed" && time.Since(begin) < 10*time.Minute; {
			time.Sleep(time.Second)
		}

		shards := len(s.list()[0].running().Node.Topology().Shards)
		if got := status(); int(got.TotalRecipients) != users || int(got.Deliveries[0].Delivered) != users || int(recipientsBeforeFaults) > users/2 || shards != 4 {
			s.t.Errorf("got {%v} in %d shards, with %d recipients before the faults; want %d items in 4 shards", got, shards, recipientsBeforeFaults, users)
		}

		eachUser(func(user string) error {
			inbox, err := api.Inbox(ctx, user, "")
			if err == nil && len(inbox.Items) != 1 {
				return fmt.Errorf("%s has %d items, want 1", user, len(inbox.Items))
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
			job, err := api.Send(ctx, notifications.Message{Template: "note", At: time.Now().Add(time.Hour)}, "ann", "bob")
			s.must(err)

			// Connect the SDK through the node that is about to be isolated.
			sdk, err := client.Dial(ctx, client.Config{Addrs: []string{fmt.Sprintf("%s:%d", isolated.ip, grpcPort)}, Dial: s.net.Host("10.0.2.1").Dial})
			s.must(err)
			defer sdk.Close()

			heal := o.isolate(isolated)
			if status, err := sdk.Notifications().Cancel(ctx, job.JobId); status.GetStatus() != "cancelled" {
				s.t.Errorf("without %s: got {%v} and %v, want a cancelled job", isolated.ip, status, err)
			}

			heal()
			s.must(s.WaitHealthy(ctx))
		}
	})
}
