package bench

import (
	"encoding/json"
	"io"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestBenchVerifiesAndDeletesItsQueues(t *testing.T) {
	for _, name := range []string{"queue", "mixed"} {
		out := shell.Must(t, strings.Fields("bench "+name+" --keys 4 --clients 5 --rate 100 --warmup 0s --duration 200ms -o json")...)
		var r benchResult
		want := map[string]int{"queue": 20, "mixed": 4}[name]
		if err := json.Unmarshal([]byte(out), &r); err != nil || r.Ops != 20 || r.TaskCounts == nil || *r.TaskCounts != (TaskCounts{Enqueued: want, Completed: want}) {
			t.Errorf("bench %s: want 20 operations and %d tasks, got %s", name, want, out)
		}
	}

	if out := shell.Must(t, "queue", "list"); strings.Contains(out, "bench-") {
		t.Errorf("queues are left after the benchmark:\n%s", out)
	}
}

func TestBenchDetectsLostAndDuplicatedTasks(t *testing.T) {
	ctx := t.Context()
	cl, err := client.Dial(ctx, client.Config{Addrs: shell.Addrs()})
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close()

	b := &queueBench{api: cl.Queues(), names: []string{"faulty"}, stderr: io.Discard}
	var last string
	for range 3 {
		if last, err = b.enqueue(ctx, "faulty"); err != nil {
			t.Fatal(err)
		}
	}

	// Task 0 is completed, but the benchmark never sees the response, which is not a violation. Task 1 is duplicated, and task 2 is lost.
	if b.unconfirmed, err = b.api.Lease(ctx, "faulty", nil); err != nil {
		t.Fatal(err)
	}

	shell.Must(t, "queue", "complete", b.unconfirmed[0].ID, b.unconfirmed[0].LeaseToken)
	shell.Must(t, "queue", "enqueue", "faulty", "--payload", "1")
	shell.Must(t, "queue", "delete", last)

	got, err := b.verify(ctx)
	if want := (TaskCounts{Enqueued: 3, Completed: 2, Lost: 1, Duplicates: 1}); err != nil || *got != want {
		t.Fatalf("got %+v, %v, want %+v", got, err, want)
	}

	if err := got.violation(); err == nil || cli.ExitCode(err) != cli.ExitRejected {
		t.Errorf("got %v, want an error with exit code 1", err)
	}
}
