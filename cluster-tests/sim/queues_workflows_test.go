package sim

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// withTwoSDKs runs a test on three nodes with two shards.
func withTwoSDKs(t *testing.T, test func(ctx context.Context, t *testing.T, c *Cluster, sdks [2]*queues.Service)) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{Seed: 1, Nodes: 3, Shards: 2, TrailingEntries: 4096, Logger: slog.New(slog.DiscardHandler)})
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()

		if err := c.Start(ctx); err != nil {
			t.Fatal(err)
		}

		defer func() {
			if err := c.Stop(); err != nil {
				t.Error(err)
			}
		}()

		var sdks [2]*queues.Service
		for i := range sdks {
			sdk, err := c.Dial(ctx, clientIPs[i])
			if err != nil {
				t.Fatal(err)
			}
			defer sdk.Close()
			sdks[i] = sdk.Queues()
		}

		test(ctx, t, c, sdks)
	})
}

// killLeaderOf kills the leader of the shard that owns the routing key, and restarts that node after an election.
func killLeaderOf(c *Cluster, key string) {
	for ; ; time.Sleep(time.Millisecond) {
		if s := c.leader(1 + uint32(routing.Slot(key))*c.opts.Shards>>16); s != nil {
			s.kill()
			time.Sleep(5 * time.Second)
			s.start()
			time.Sleep(5 * time.Second)
			return
		}
	}
}

func TestScheduleRegisteredTwiceFiresOncePerOccurrence(t *testing.T) {
	withTwoSDKs(t, func(ctx context.Context, t *testing.T, c *Cluster, sdks [2]*queues.Service) {
		start := time.Now().Truncate(time.Minute)
		var registering sync.WaitGroup
		for _, sdk := range sdks {
			registering.Go(func() {
				if _, err := sdk.PutSchedule(ctx, "report", queues.ScheduleConfig{Cron: "* * * * *"}, nil); err != nil {
					t.Error(err)
				}
			})
		}
		registering.Wait()

		time.Sleep(time.Until(start.Add(2*time.Minute + 2*time.Millisecond)))
		killLeaderOf(c, "report")
		time.Sleep(time.Minute)

		got, err := sdks[0].Lease(ctx, "default", &queues.LeaseOptions{Max: 10})
		if err != nil || len(got) != 3 {
			t.Fatalf("got %d tasks and error %v, want 3 tasks", len(got), err)
		}

		for i, task := range got {
			if want := start.Add(time.Duration(i+1) * time.Minute); !task.Occurrence.Equal(want) {
				t.Errorf("task %d: got the occurrence %v, want %v", i, task.Occurrence, want)
			}
		}

		if late := got[0].CreatedAt.Sub(got[0].Occurrence); late < 0 || late > 100*time.Millisecond {
			t.Errorf("the first task is %v late, want 0 to 100ms", late)
		}
	})
}

func TestWorkflowsAndFollowUpsSurviveLeaderKills(t *testing.T) {
	withTwoSDKs(t, func(ctx context.Context, t *testing.T, c *Cluster, sdks [2]*queues.Service) {
		sdk := sdks[0]
		var chain []queues.NewTask
		var want []string
		for i := range 4 {
			name := fmt.Sprint("step", i)
			chain = append(chain, queues.NewTask{Name: name, Queue: name, Options: queues.EnqueueOptions{Group: "g", DependsOn: want}})
			want = append(want, name)
		}

		var submitting sync.WaitGroup
		submitting.Go(func() {
			for sleep.For(ctx, time.Second) == nil {
				if _, err := sdk.SubmitWorkflow(ctx, "chain", chain); err == nil {
					return
				}
			}
		})

		time.Sleep(time.Second + 15*time.Millisecond)
		killLeaderOf(c, "chain")
		submitting.Wait()

		lease := func(queue string, n int) []*queues.Task {
			opts := &queues.LeaseOptions{Max: 10}
			got, err := sdk.Lease(ctx, queue, opts)
			for len(got) < n && err == nil && sdk.Wait(ctx, queue, opts) == nil {
				var more []*queues.Task
				more, err = sdk.Lease(ctx, queue, opts)
				got = append(got, more...)
			}

			if err != nil || len(got) != n {
				t.Fatalf("queue %s: got %d tasks and error %v, want %d tasks", queue, len(got), err, n)
			}
			return got
		}

		for i, name := range want {
			task := lease(name, 1)[0]
			if !slices.EqualFunc(task.Dependencies, want[:i], func(d queues.Dependency, name string) bool { return string(d.Result) == name }) {
				t.Errorf("%s: got the dependencies %v, want the results %v", name, task.Dependencies, want[:i])
			}

			task.Result = []byte(name)
			task.FollowUps = []queues.NewTask{{Queue: "audit", Type: name, Options: queues.EnqueueOptions{DependsOn: []string{task.ID}}}}
			if _, err := sdk.Complete(ctx, task); err != nil {
				t.Fatal(err)
			}

			time.Sleep(time.Duration(i) * 2 * time.Millisecond) // so that each kill interrupts the follow-up's delivery at a different point
			killLeaderOf(c, name)
		}

		var got []string
		for _, task := range lease("audit", len(want)) {
			got = append(got, task.Type)
		}

		if slices.Sort(got); !slices.Equal(got, want) {
			t.Errorf("got the follow-ups %v, want %v", got, want)
		}
		if w, err := sdk.GetWorkflow(ctx, "chain"); err != nil || w.State != queues.WorkflowCompleted {
			t.Errorf("got the workflow %v and error %v, want a completed one", w, err)
		}
	})
}
