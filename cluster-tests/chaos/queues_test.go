package chaos

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"strconv"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/models/types/queues"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// The nodes restart in turn for as long as the benchmark runs. Under `make chaos`, CHAOS_SECONDS sets that duration.
func TestBenchQueueLosesNoTaskInRollingRestart(t *testing.T) {
	testenv.Slow(t)
	length := 4 * time.Second
	if s := readSettings(t); s.minutes > 0 && s.wants("rolling-restart") {
		length = s.length
	}

	c, err := Start(t, Options{Nodes: 3, Shards: 2, Heartbeat: lanHeartbeat, Checksum: defaultChecksumInterval})
	if err != nil {
		t.Fatal(err)
	}

	var stdout, stderr bytes.Buffer
	cmd := c.command("bench", "queue", "--clients", "8", "--duration", length.String(), "--warmup", "0s", "-o", "json")
	cmd.Stdout = &stdout

	cmd.Stderr = &stderr
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}

	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()

	restarts := 0
	for ; len(exited) == 0 && !t.Failed(); restarts++ {
		time.Sleep(length / 16)
		n := c.Nodes[restarts%len(c.Nodes)]
		if err := cmp.Or(n.Stop(recoveryTimeout), n.Start(), n.WaitReady(recoveryTimeout), c.WaitHealthy(recoveryTimeout)); err != nil {
			t.Error(err)
		}
	}

	var stats struct{ Enqueued, Completed, Lost, Duplicates, Errors int }
	if err := cmp.Or(<-exited, json.Unmarshal(stdout.Bytes(), &stats)); err != nil {
		t.Fatalf("holdfast bench queue: %v\n%s%s", err, &stdout, &stderr)
	}

	t.Logf("%d restarts: %+v", restarts, stats)
	if stats.Enqueued == 0 || stats.Completed != stats.Enqueued || stats.Lost+stats.Duplicates+stats.Errors > 0 {
		t.Errorf("got %+v, want all tasks completed once, without errors", stats)
	}
}

// This test runs histories until it has checked the number of tasks given by the environment variable TASKS.
func TestManyTasks(t *testing.T) {
	want, err := strconv.Atoi(os.Getenv("TASKS"))
	if err != nil {
		t.Skip("takes half an hour: run make chaos-tasks")
	}

	s := readSettings(t)
	if s.kinds == nil {
		s.kinds = []string{"kill-leader", "kill-follower", "kill-all", "pause-leader", "partition-leader", "vanish-leader", "transfer", "rolling-restart"}
	}

	var sum models.CheckResult
	for seed, faults := s.seed, 0; sum.Examined[queues.ExaminedTasks] < want && !t.Failed(); seed++ {
		name := fmt.Sprint("tasks-", seed)
		t.Run(name, func(t *testing.T) {
			res := Run(t, Plan{
				Name: "tasks", Kinds: s.kinds, Nodes: cmp.Or(s.nodes, 3), Length: s.length, Seed: seed, Dir: artefacts(t, s.dir, name),
				Types: []models.Type{limits.Type(), queues.InBatches(500)},
			})

			res.failOnViolations(t)
			sum.Add(models.CheckResult{Examined: res.Examined})
			faults += len(res.Faults)
		})
		t.Logf("so far %d tasks under %d faults; checked: %v", sum.Examined[queues.ExaminedTasks], faults, sum.Examined)
	}
}
