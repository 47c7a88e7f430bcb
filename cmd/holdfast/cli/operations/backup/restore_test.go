package backup

import (
	"encoding/json"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestSessionTokensRemainValidAfterRestore(t *testing.T) {
	issued, err := shell.ClientFor(t).Sessions().Create(t.Context(), "ann", nil)
	if err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	target := *shell
	target.Cluster = holdfasttest.Start(t, 1)

	shell.Must(t, "backup", "create", dir)
	if out := target.Must(t, "backup", "restore", dir); !strings.Contains(out, "sessions") {
		t.Errorf("restore printed %q, want a row for sessions", out)
	}

	if v, err := target.ClientFor(t).Sessions().Validate(t.Context(), issued.Token, nil); err != nil || !v.Valid {
		t.Errorf("got %+v and error %v, want a valid session", v, err)
	}

	target.CheckFormats(t, "backup restore --type keys "+dir, "backup status", "backup resume")
	target.CheckExit(t, cli.ExitRejected, map[string]string{"backup restore " + dir: "already has data of", "backup abort": "nothing to undo"})
	target.CheckExit(t, cli.ExitUsage, map[string]string{"backup restore --type cats " + dir: "no data type"})
}

func TestResumeCancelsTasksThatWereDue(t *testing.T) {
	source := *shell
	target := *shell
	source.Cluster, target.Cluster = holdfasttest.Start(t, 1), holdfasttest.Start(t, 1)
	ctx := t.Context()
	original := source.ClientFor(t).Queues()
	tomorrow := queues.EnqueueOptions{Delay: 24 * time.Hour}
	for _, task := range []queues.NewTask{{Type: "leased"}, {Type: "ready"}, {Type: "tomorrow", Options: tomorrow}} {
		if _, err := original.Enqueue(ctx, "mail", task.Type, nil, &task.Options); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := original.Enqueue(ctx, "files", "scan", nil, nil); err != nil { // file processing steps are never cancelled
		t.Fatal(err)
	}
	if _, err := original.Lease(ctx, "mail", &queues.LeaseOptions{Max: 1}); err != nil {
		t.Fatal(err)
	}

	dir := t.TempDir()
	source.Must(t, "backup", "create", dir)
	target.Must(t, "backup", "restore", dir)
	isListed := func() bool {
		return regexp.MustCompile(`queue +mail +3`).MatchString(target.Must(t, "backup", "status"))
	}
	target.Must(t, "backup", "resume", "--type", "notifications")
	if !isListed() {
		t.Error("the status does not list the paused queue with its three tasks")
	}

	var got resumeResult
	if err := json.Unmarshal([]byte(target.Must(t, "backup", "resume", "--drop-due-before", "now", "-o", "json")), &got); err != nil {
		t.Fatal(err)
	}
	queue, err := target.ClientFor(t).Queues().GetQueue(ctx, "mail")
	if err != nil || got.CancelledTasks != 2 || queue.Paused || queue.Depth.Scheduled != 1 {
		t.Errorf("got %+v, the queue %v and error %v; want two cancelled tasks, and one scheduled task in a running queue", got, queue, err)
	}

	target.CheckFormats(t, "backup take-over")
	target.CheckExit(t, cli.ExitUsage, map[string]string{"backup resume --type=": "is empty", "backup resume --drop-due-before=soon": "use a duration"})
}
