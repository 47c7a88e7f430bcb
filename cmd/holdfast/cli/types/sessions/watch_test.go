package sessions

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestWatchPrintsEvents(t *testing.T) {
	stdout, stderr, stop := shell.Start(t, "session", "watch", "-o", "json", "--addr", shell.Addrs()[0])
	if !stderr.Scan() || !strings.HasPrefix(stderr.Text(), "watching ") {
		t.Fatalf("got %q on standard error, want the number of shards", stderr.Text())
	}

	l := logIn(t, "create", "seen")
	shell.Must(t, "session", "logout", l.Token)

	for _, want := range [][2]string{{"created", ""}, {"ended", "logged_out"}} {
		var e struct {
			ID     string `json:"session_id"`
			User   string `json:"user_id"`
			Event  string `json:"event"`
			Reason string `json:"reason"`
			At     string `json:"at"`
			Shard  uint32 `json:"shard"`
			Index  uint64 `json:"index"`
		}

		for stdout.Scan() {
			if err := json.Unmarshal(stdout.Bytes(), &e); err != nil {
				t.Fatalf("%s: %v", stdout.Text(), err)
			}
			if e.ID == l.ID {
				break
			}
		}

		if e.Event != want[0] || e.Reason != want[1] || e.User != "seen" || e.Shard == 0 || e.Index == 0 || e.At == "" {
			t.Errorf("%+v, want %v", e, want)
		}
	}

	if code := stop(); code != cli.ExitOK {
		t.Errorf("exit code %d, want ExitOK", code)
	}
}
