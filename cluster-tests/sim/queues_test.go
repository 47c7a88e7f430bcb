package sim

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	tasks "github.com/holdfastdb/holdfast/cluster-tests/models/types/queues"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// This test runs consecutive seeds, starting at SIM_SEED, until TASKS tasks have been checked.
func TestManyTasks(t *testing.T) {
	want, ok := envNumber(t, "TASKS")
	if !ok {
		t.Skip("takes ten minutes or more: run make sim-tasks")
	}

	first, _ := envNumber(t, "SIM_SEED")
	sum := newTotals()
	for seed := cmp.Or(uint64(first), uint64(time.Now().Unix())); sum.sum.Examined[tasks.ExaminedTasks] < int(want) && !t.Failed(); seed++ {
		opts := FromSeed(seed)
		opts.Types = []models.Type{limits.Type(), limits.Policies(), tasks.InBatches(500)}
		opts.Duration = 2 * time.Minute
		opts.FaultInterval = 10 * time.Second
		opts.Checksum = 100 * time.Second
		opts.ThinkTime = opts.ThinkTime / 2
		opts.BalanceTypes = false
		simulate(t, opts, fmt.Sprint("make sim-tasks SIM_SEED=", seed), sum)
	}

	sum.cpuTime = processCPUTime()
	t.Log("\n" + sum.page())
}

// Workers complete their tasks within 20 ms before or after the lease expires, and the leader is killed twice.
func TestLeaseCompletionAndExpiryAreMutuallyExclusive(t *testing.T) {
	testenv.Slow(t)
	const total, workers, batch = 10_000, 10, 100
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{Seed: 1, Nodes: 3, Shards: 1, TrailingEntries: 4096, Checksum: time.Minute, Logger: slog.New(slog.DiscardHandler)})
		ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
		defer cancel()

		if err := c.Start(ctx); err != nil {
			t.Fatal(err)
		}

		cl, err := c.Dial(ctx, clientIPs[0])
		if err != nil {
			t.Fatal(err)
		}

		q := cl.Queues()
		all := make([]queues.NewTask, total)
		for i := range all {
			all[i].Options.MaxAttempts = 1000
			// Workers stop when they find nothing for three seconds, so a task whose lease expires must be ready again at once.
			all[i].Options.Backoff = &queues.Backoff{Initial: new(time.Duration(0))}
		}

		if _, err := q.EnqueueBatch(ctx, "q", all); err != nil {
			t.Error(err)
		}

		var (
			mu               sync.Mutex
			leased, accepted = make(map[string]int), make(map[string]int) // attempt numbers by task ID
			rejected         int
			working          sync.WaitGroup
		)

		complete := func(task *queues.Task) {
			_, err := q.Complete(ctx, task)
			mu.Lock()
			defer mu.Unlock()

			leased[task.ID] = max(leased[task.ID], task.Attempt)
			switch {
			case errors.Is(err, queues.ErrLeaseLost) && strings.Contains(err.Error(), "lease was lost"):
				rejected++
			case err != nil || accepted[task.ID] != 0:
				t.Errorf("task %s, attempt %d: got %v after attempt %d was accepted", task.ID, task.Attempt, err, accepted[task.ID])
			default:
				accepted[task.ID] = task.Attempt
			}
		}

		for range workers {
			rng := c.random()
			working.Go(func() {
				for idle := 0; idle < 3 && !t.Failed(); idle++ {
					got, err := q.Lease(ctx, "q", &queues.LeaseOptions{Max: batch, Duration: time.Second})
					if err != nil {
						t.Error(err)
					}

					for _, task := range got {
						idle = 0
						at := task.LeaseExpiresAt.Add(time.Duration(rng.IntN(41)-20) * time.Millisecond)
						working.Go(func() { time.Sleep(time.Until(at)); complete(task) })
					}
					time.Sleep(time.Second)
				}
			})
		}

		for kills := 0; kills < 2 && ctx.Err() == nil; {
			time.Sleep(3 * time.Second)
			if s := c.leader(1); s != nil && s.kill() {
				kills++
				time.Sleep(3 * time.Second)
				s.start()
			}
		}
		working.Wait()

		if len(accepted) != total || rejected < total/10 {
			t.Errorf("%d completions were accepted and %d rejected, want %d and at least %d", len(accepted), rejected, total, total/10)
		}

		for id, attempt := range accepted {
			if leased[id] != attempt {
				t.Errorf("task %s had attempt %d after attempt %d was completed", id, leased[id], attempt)
			}
		}

		if err := errors.Join(cl.Close(), c.Stop()); err != nil {
			t.Error(err)
		}
	})
}
