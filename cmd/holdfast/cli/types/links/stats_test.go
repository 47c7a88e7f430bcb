package links

import (
	"net/http"
	"regexp"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

func TestStatsShowAClickUntilTheyAreDeleted(t *testing.T) {
	shell.Must(t, "link", "create", "https://example.com/", "--alias", "counted")
	defer shell.Must(t, "link", "delete", "counted")

	q, _ := http.NewRequestWithContext(t.Context(), http.MethodGet, shell.URL(0)+"/counted", nil)
	q.Header.Set("Referer", "https://example.org/page")
	q.Close = true
	r, err := http.DefaultTransport.RoundTrip(q)
	if err != nil {
		t.Fatal(err)
	}

	r.Body.Close()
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
	if r, err := shell.Client().Links().Stats(t.Context(), &links.StatsRequest{ShortCode: "counted"}); r.GetClicks() != 1 {
		t.Errorf("SDK: got %v and error %v, want 1 click", r, err)
	}

	shell.CheckFormats(t, "link stats counted")
	shell.CheckExit(t, cli.ExitUsage, map[string]string{"link stats counted --from soon": "use a date"})
	shell.Must(t, "link", "delete-stats", "counted")
	await(`total,exact,0,0`, "--csv")
}

func TestStatsShowImportedClicks(t *testing.T) {
	shell.Must(t, "link", "import", fileWith(t, "long_url,alias,clicks\nhttps://example.com/,veteran,328\n"))
	defer shell.Must(t, "link", "delete", "veteran")
	prints(t, "link stats veteran", "counter", "328")
}
