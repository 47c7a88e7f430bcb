package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// wantQueueOutput runs a subcommand of queue and checks that the output contains all wants, after collapsing each run of white space
// to one space.
func wantQueueOutput(t *testing.T, line string, wants ...string) {
	t.Helper()
	out := shell.Must(t, strings.Fields("queue "+line)...)
	for _, want := range wants {
		if !strings.Contains(strings.Join(strings.Fields(out), " "), want) {
			t.Errorf("queue %s: want %q in\n%s", line, want, out)
		}
	}
}

// leaseTask leases one task. It returns the task's id, and the command-line arguments (id and token) that identify the lease.
func leaseTask(t *testing.T, queue string) (id, lease string) {
	t.Helper()
	var r struct{ Tasks []map[string]any }

	out := shell.Must(t, "queue", "lease", queue, "--wait", "1m", "--lease", "1h", "--worker", "ann", "-o", "json")
	if err := json.Unmarshal([]byte(out), &r); err != nil || len(r.Tasks) != 1 {
		t.Fatalf("want one task, got %v\n%s", err, out)
	}

	id = r.Tasks[0]["task_id"].(string)
	return id, id + " " + r.Tasks[0]["lease_token"].(string)
}

func writeTempFile(t *testing.T, content string) string {
	t.Helper()
	path := filepath.Join(t.TempDir(), "file")
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		t.Fatal(err)
	}
	return path
}

func TestQueueCommandsCoverTaskLifecycle(t *testing.T) {
	wantQueueOutput(t, `enqueue mail --type welcome --timeout 2h --payload {"to":"ann"}`, "ready")
	id, lease := leaseTask(t, "mail")
	wantQueueOutput(t, "extend "+lease+" --lease 600", " 600 ")
	wantQueueOutput(t, "release "+lease+" --delay 1d", "scheduled")
	shell.CheckExit(t, cli.ExitRejected, map[string]string{"queue complete " + lease: "lease was lost"})
	wantQueueOutput(t, "retry "+id, "ready")
	_, lease = leaseTask(t, "mail")
	wantQueueOutput(t, "fail "+lease+" --error bounced --permanent", "dead")
	wantQueueOutput(t, "dead mail", id, "bounced")
	wantQueueOutput(t, "discard mail --type other -o json", `"changed": 0`)
	wantQueueOutput(t, "redrive mail -o json", `"changed": 1`, `"done": true`)
	_, lease = leaseTask(t, "mail")
	wantQueueOutput(t, "complete "+lease+" --result @"+writeTempFile(t, "\xff")+" --follow-ups "+writeTempFile(t, "[{type: survey}]"), "completed")
	wantQueueOutput(t, "task "+id, `payload {"to":"ann"}`, "result base64:/w==")
	wantQueueOutput(t, "task "+id+" -o json", `"payload": { "to": "ann" }`, `"timeout": 7200`)
	wantQueueOutput(t, "timeline "+id, "enqueued", "leased running ann")
	wantQueueOutput(t, "tasks mail --state ready", "survey")
	shell.CheckFormats(t, "queue get mail", "queue list", "queue tasks mail")
}

func TestQueueCommandsControlQueue(t *testing.T) {
	wantQueueOutput(t, "configure bulk --max-running 3 --max-running-by-type a=2 --retention 7d", "max running 3", "a=2", "retention 7d")
	wantQueueOutput(t, "pause bulk", "paused true")
	wantQueueOutput(t, "resume bulk", "paused false")
	shell.CheckExit(t, cli.ExitRejected, map[string]string{"queue batch bulk " + writeTempFile(t, "[{unique_key: a}, {unique_key: a}]"): "1 of 2 tasks"})

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"queue batch bulk " + writeTempFile(t, "[{typo: a}]"): "typo",
		"queue enqueue bulk --delay soon":                     "duration",
		"queue discard bulk --type=":                          "--type is empty",
		"queue job start bulk delete":                         "--all",
	})

	wantQueueOutput(t, "batch bulk "+writeTempFile(t, strings.Repeat("- type: a\n", 1200))+" -o json", `"enqueued": 1200`)
	wantQueueOutput(t, "job start bulk delete --all -o json", `"changed": 1201`, `"done": true`)
	wantQueueOutput(t, "remove bulk", "done")
}

func TestQueueWorkflowFromFile(t *testing.T) {
	file := writeTempFile(t, `
tasks:
  - {name: fetch, queue: steps, payload: {day: 2026-01-31}}
  - {name: store, queue: steps, depends_on: [fetch]}`)

	wantQueueOutput(t, "workflow submit "+file+" --id import-1", "import-1", "fetch", "store")
	wantQueueOutput(t, "workflow submit "+file+" --id import-1 -o json", `"existed": true`)
	id, _ := leaseTask(t, "steps")
	wantQueueOutput(t, "task "+id, `{"day":"2026-01-31"}`)
	wantQueueOutput(t, "workflow get import-1", "waiting")
	wantQueueOutput(t, "workflow cancel import-1", "cancelled")
}

func TestQueueCronStoresSchedule(t *testing.T) {
	wantQueueOutput(t, "cron report --schedule @yearly --zone Asia/Tokyo --queue reports --next 1", "-01-01T00:00:00+09:00")
	wantQueueOutput(t, "schedule list", "report @yearly Asia/Tokyo reports report false")
	wantQueueOutput(t, "schedule pause report", "true")
	wantQueueOutput(t, "schedule resume report", "false")
	wantQueueOutput(t, "schedule delete report", "done")
	shell.CheckExit(t, cli.ExitRejected, map[string]string{"queue schedule get report": "schedule"})
}

func TestQueueCronDryRunNeedsNoCluster(t *testing.T) {
	out, errs, code := shell.RunAt(t.Context(), "127.0.0.1:1", "queue", "cron", "x", "--schedule", "30 2 * * *", "--zone", "Europe/Berlin",
		"--after", "2026-03-28T12:00:00+01:00", "--next", "2", "--dry-run", "-o", "json")
	if want := `["2026-03-29T03:00:00+02:00","2026-03-30T02:30:00+02:00"]`; code != cli.ExitOK || strings.Join(strings.Fields(out), "") != want {
		t.Errorf("got exit code %d and %s%s, want %s", code, out, errs, want)
	}

	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"queue cron x --dry-run":                                      "schedule",
		"queue cron x --schedule @daily --zone Mars":                  "time zone",
		"queue cron x --schedule @daily --next 0":                     "--next",
		"queue cron x --schedule @daily --after 2026-01-31T00:00:00Z": "--dry-run",
	})
}

func TestQueueCronUpdatesOnlyGivenFields(t *testing.T) {
	wantQueueOutput(t, `cron digest --schedule @yearly --zone Asia/Tokyo --queue digests --type weekly --payload {"n":1}`)
	wantQueueOutput(t, "cron digest --schedule @monthly")
	wantQueueOutput(t, "schedule get digest -o json", `"cron": "@monthly"`, `"zone": "Asia/Tokyo"`, `"queue": "digests"`, `"type": "weekly"`, `"n": 1`)
	wantQueueOutput(t, "schedule delete digest", "done")
}

func TestFilteredListPaginatesUntilPageIsFull(t *testing.T) {
	// One batch of all 5,100 tasks could exceed its deadline on a busy machine.
	hay := writeTempFile(t, strings.Repeat("- type: hay\n", 300))
	for range 17 {
		wantQueueOutput(t, "batch haystack "+hay)
	}
	wantQueueOutput(t, "batch haystack "+writeTempFile(t, "- {type: needle, group: found}\n"))

	wantQueueOutput(t, "tasks haystack --type needle -o json", `"group": "found"`, `"next_page_token": ""`)
}

func TestWarningsGoToStandardError(t *testing.T) {
	wantQueueOutput(t, "enqueue warned")
	out, errs, code := shell.Run(t, "queue", "pause", "warned", "--type", "größe", "-o", "json")
	if want := `warning: queue "warned" has no tasks of the type "größe"`; code != cli.ExitOK || !json.Valid([]byte(out)) || !strings.Contains(errs, want) {
		t.Errorf("got exit code %d and %s%s, want %s", code, out, errs, want)
	}
	wantQueueOutput(t, "resume warned --type größe")
}
