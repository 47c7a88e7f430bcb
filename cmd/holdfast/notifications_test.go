package main

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestNotificationsOnCommandLine(t *testing.T) {
	run := func(line string) (string, int) {
		stdout, stderr, code := shell.Run(t, strings.Fields("notify "+line)...)
		return strings.Join(strings.Fields(stdout+stderr), " "), code
	}
	// expect reruns the command until its output contains want, because deliveries happen in the background.
	expect := func(line, want string, wantCode int) {
		t.Helper()
		got, code := run(line)
		for begin := time.Now(); !strings.Contains(got, want) && code == cli.ExitOK && time.Since(begin) < time.Minute; got, code = run(line) {
			time.Sleep(20 * time.Millisecond)
		}

		if code != wantCode || !strings.Contains(got, want) {
			t.Errorf("%s: got %q and exit code %d, want %q and %d", line, got, code, want, wantCode)
		}
	}
	expect(`template put parcels --channel in_app --channel sms --title Hello,{{.name}} --body {{.name`, "content[0].body:1", cli.ExitUsage)
	expect(`template put parcels --channel in_app --channel sms --title Hello,{{.name}} --body {{.order.size}}`, "sms has no provider", cli.ExitOK)
	file := filepath.Join(t.TempDir(), "template.json")
	noError(t, os.WriteFile(file, []byte(shell.Must(t, "notify", "template", "get", "parcels", "-o", "json")), 0o600))
	expect("template put copy --file "+file, "copy", cli.ExitOK)
	expect("template list --category general", `copy general`, cli.ExitOK)
	expect("template put rich --channel push --push-title T --link /a --data k=v --badge 1 --from a@example.com --header X-A=b", "rich", cli.ExitOK)
	expect("template get rich -o json", `"name": "X-A"`, cli.ExitOK)
	expect("profile put ann --email ann@example.com --attribute plan=pro", "ann@example.com", cli.ExitOK)

	expect("send parcels --user ann --var name=Ann", `no variable "order"`, cli.ExitUsage)
	expect("send parcels --var name=Ann", "exactly one of", cli.ExitUsage)
	var job struct {
		ID string `json:"job_id"`
	}
	const variables = ` --var name=Ann --var order:={"size":2}`
	noError(t, json.Unmarshal([]byte(shell.Must(t, strings.Fields("notify send parcels -o json --where plan=pro"+variables)...)), &job))
	expect("status "+job.ID, "completed 1 in_app 0 1 1", cli.ExitOK)
	expect("inbox ann", "false Hello,Ann 2", cli.ExitOK)
	expect("inbox ann --unread", "Hello,Ann", cli.ExitOK)
	expect("item archive ann 1 2", "UNREAD 1", cli.ExitOK)
	expect("recipients "+job.ID+" --outcome skipped", "ann sms skipped no_address", cli.ExitOK)
	expect("resend "+job.ID+" --include-unknown", "RESENT 0", cli.ExitOK)
	expect("log ann", "parcels sms skipped no_address", cli.ExitOK)
	expect("template stats parcels", "in_app 1 0", cli.ExitOK)

	noError(t, json.Unmarshal([]byte(shell.Must(t, strings.Fields("notify send parcels -o json --user ann --cron @yearly"+variables)...)), &job))
	expect("jobs", job.ID+" parcels pending @yearly", cli.ExitOK)
	expect("cancel "+job.ID, "cancelled", cli.ExitOK)
	expect("provider put hook --kind webhook --url https://example.com/hook", "whsec_", cli.ExitOK)
	expect("provider delete hook", "done", cli.ExitOK)
	noError(t, os.WriteFile(file, []byte("email,reason\nAnn@example.com,HardBounce\nnobody,HardBounce\n"), 0o600))
	expect("suppression import "+file, "line 3", cli.ExitRejected)
	expect("suppression list --user ann", "ann@example.com email bounced", cli.ExitOK)
	expect("suppression lift --address ann@example.com", "done", cli.ExitOK)
	expect("suppression report complained --address bob@example.com", "complained", cli.ExitOK)
	expect("erase ann", "done", cli.ExitOK)
	expect("profile get ann", "no profile", cli.ExitRejected)
}
