package sim

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// moveQueue splits the shard of the queue "q". The queue's hash slot is high enough that each of two consecutive splits
// moves the queue to the new shard.
func (s *workerFixture) moveQueue() {
	s.t.Helper()
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()

	n := s.list()[0].running().Node
	parent, _ := n.ShardOf("q")
	child, err := n.Split(ctx, parent, "test")

	s.must(err)
	if got, _ := n.ShardOf("q"); got != child {
		s.t.Fatalf("shard of the queue: got %d, want %d", got, child)
	}
}

func TestWorkerKeepsItsLeasesAndRunsEachTaskOnceAcrossSplits(t *testing.T) {
	withWorker(t, 3, func(s *workerFixture) {
		var runs atomic.Int64
		s.run(s.worker(queues.WorkerOptions{Lease: 6 * time.Second}, func(ctx context.Context, task *queues.Task) error {
			if runs.Add(1); task.Type == "long" {
				return sleep.For(ctx, 15*time.Second)
			}
			return sleep.For(ctx, 50*time.Millisecond)
		}))

		long := s.enqueue("q", "long", nil, nil)
		time.Sleep(time.Second)
		s.moveQueue() // while the worker is waiting for new tasks
		s.expect(s.enqueue("q", "", nil, nil), queues.Completed, 1, 3*time.Second)

		last := s.fill("q", 300)
		s.moveQueue() // while the worker is processing the backlog
		s.expect(last, queues.Completed, 1, 30*time.Second)

		s.expect(long, queues.Completed, 1, 30*time.Second)
		if got := runs.Load(); got != 302 {
			s.t.Errorf("got %d runs, want 302", got)
		}
	})
}

func TestWaitCallScheduleAndJobSurviveSplit(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		ctx, cancel := context.WithTimeout(s.t.Context(), 40*time.Second)
		defer cancel()

		_, err := s.producer.PutSchedule(ctx, "q", queues.ScheduleConfig{Cron: "@every 20s", Task: queues.NewTask{Queue: "q", Type: "tick"}}, nil)
		s.must(err)
		woken := make(chan error, 1)
		go func() {
			woken <- s.consumer.Queues().Wait(ctx, "q", &queues.LeaseOptions{Types: []string{"tick"}})
		}()

		s.fill("q", 5000)
		_, err = s.producer.StartJob(ctx, &queuespb.JobRequest{Queue: "q", Action: "delete", All: true})
		s.must(err)
		s.moveQueue()

		s.must(<-woken)
		if n, err := s.producer.Count(ctx, "q", nil); n != 1 {
			s.t.Errorf("got %d tasks, %v; want only the scheduled one", n, err)
		}
	})
}
