package links

import (
	"net/http"
	"regexp"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestStatsShowClickUntilDeleted(t *testing.T) {
	shell.Must(t, "link", "create", "https://example.com/", "--alias", "counted")
	defer shell.Must(t, "link", "delete", "counted")

	req, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, shell.URL(0)+"/counted", nil)
	req.Header.Set("Referer", "https://example.org/page")
	req.Close = true
	resp, err := http.DefaultTransport.RoundTrip(req)
	if err != nil {
		t.Fatal(err)
	}

	resp.Body.Close()
	await := func(pattern string, flags ...string) {
		t.Helper()
		for begun := time.Now(); ; time.Sleep(10 * time.Millisecond) {
			out := shell.Must(t, append([]string{"link", "stats", "counted"}, flags...)...)
			if regexp.MustCompile(pattern).MatchString(out) {
				return
			}
			if time.Since(begun) > 20*time.Second {
				t.Fatalf("got\n%s\nwant a match of %q", out, pattern)
			}
		}
	}

	await(`referrer +example.org +1\b`)
	await(`hour,.*\+09:00,1,`, "--csv", "--interval", "hour", "--time-zone", "Asia/Tokyo")
	if resp, err := shell.Client().Links().GetStats(t.Context(), "counted", nil); err != nil || resp.Clicks != 1 {
		t.Errorf("SDK: got %v and error %v, want 1 click", resp, err)
	}

	shell.CheckFormats(t, "link stats counted")
	shell.CheckExit(t, cli.ExitUsage, map[string]string{"link stats counted --from soon": "use a date"})
	shell.Must(t, "link", "delete-stats", "counted")
	await(`total,exact,0,0`, "--csv")
}

func TestStatsShowImportedClicks(t *testing.T) {
	shell.Must(t, "link", "import", fileWith(t, "long_url,alias,clicks\nhttps://example.com/,veteran,328\n"))
	defer shell.Must(t, "link", "delete", "veteran")
	mustPrint(t, "link stats veteran", "counter", "328")
}
