package limits

import (
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/types/limits/replay"
)

// accessLog writes a log of n random requests. It returns the path of the log, and the requests sorted by time.
func accessLog(t *testing.T, n int) (string, []replay.Request) {
	t.Helper()
	random := rand.New(rand.NewPCG(7, 7))
	begin := time.Date(2015, 5, 17, 10, 59, 50, 0, time.UTC)
	var lines strings.Builder

	var list []replay.Request
	at := begin
	for range n {
		at = at.Add(time.Duration(random.IntN(3)) * time.Second)
		seen := at.Add(-time.Duration(random.IntN(3)) * time.Second) // log lines are slightly out of order
		ip := fmt.Sprintf("192.0.2.%d", random.IntN(20)*random.IntN(3))
		fmt.Fprintf(&lines, "%s - - [%s] \"GET /%d HTTP/1.1\" 200 12 \"-\" \"agent\"\n", ip, seen.Format("02/Jan/2006:15:04:05 -0700"), random.IntN(9))
		list = append(list, replay.Request{Client: ip, At: fsm.Time(seen.UnixMilli())})
	}

	lines.WriteString("not a line\n")
	path := filepath.Join(t.TempDir(), "access.log")
	if err := os.WriteFile(path, []byte(lines.String()), 0o600); err != nil {
		t.Fatal(err)
	}

	slices.SortStableFunc(list, func(a, b replay.Request) int { return cmp.Compare(a.At, b.At) })
	return path, list
}

// The expected result comes from counting the requests of each client in each minute.
func TestReplayMatchesReferenceCount(t *testing.T) {
	path, list := accessLog(t, 3000)
	const rate, windowMS = 10, 60_000

	type window struct {
		client string
		number int64
	}

	used := make(map[window]int)
	want := replayReport{Result: replay.Result{Skipped: 1}}
	for _, req := range list {
		w := window{req.Client, int64(req.At) / windowMS}
		used[w]++
		want.Count(req, used[w] <= rate)
	}

	want.Finish(5)
	var got replayReport

	out := shell.Must(t, "limit", "replay", path, "--algorithm", "fixed_window", "--rate", "10", "--window", "60", "--key", "ip", "--top", "5", "-o", "json")
	if err := json.Unmarshal([]byte(out), &got); err != nil {
		t.Fatal(err)
	}
	if !reflect.DeepEqual(got, want) || got.Denied == 0 || got.Allowed == 0 {
		t.Errorf("got  %+v\nwant %+v", got, want)
	}

	table := shell.Must(t, "limit", "replay", path, "--algorithm", "fixed_window", "--rate", "10", "--window", "60")
	if !strings.Contains(table, got.TopDenied[0].Client) || !strings.Contains(table, fmt.Sprint(got.Denied)) {
		t.Errorf("the table lacks the client with the most denied requests:\n%s", table)
	}
}

// The window is much longer than the test, so each client is allowed exactly --rate requests, or all of them if it sends fewer.
func TestReplayLive(t *testing.T) {
	path, list := accessLog(t, 400)
	requests := make(map[string]int)
	for _, req := range list {
		requests[req.Client]++
	}

	allowed := 0
	for _, n := range requests {
		allowed += min(n, 7)
	}

	var got replayReport
	out := shell.Must(t, "limit", "replay", path, "--live", "--algorithm", "fixed_window", "--rate", "7", "--calendar", "year", "-o", "json")
	if err := json.Unmarshal([]byte(out), &got); err != nil {
		t.Fatal(err)
	}
	if got.Requests != len(list) || got.Clients != len(requests) || got.Allowed != allowed || got.Errors != 0 || got.PerSecond <= 0 {
		t.Errorf("got %+v, want %d of %d allowed", got, allowed, len(list))
	}
	if out := shell.Must(t, "policy", "list"); strings.Contains(out, "replay-") {
		t.Errorf("the temporary policy was not deleted:\n%s", out)
	}
}

func TestReplayLiveWithIPPolicy(t *testing.T) {
	path, list := accessLog(t, 60)
	addresses := make(map[string]int)
	for _, req := range list {
		addresses[req.Client]++
	}

	allowed := 0
	for _, n := range addresses {
		allowed += min(n, 2)
	}

	shell.Must(t, "policy", "create", "--name", "by-address", "--scope", "ip", "--algorithm", "fixed_window", "--rate", "2", "--calendar", "year")
	var got replayReport

	out := shell.Must(t, "limit", "replay", path, "--live", "--policy", "by-address", "-o", "json")
	if err := json.Unmarshal([]byte(out), &got); err != nil {
		t.Fatal(err)
	}
	if got.Requests != len(list) || got.Allowed != allowed || got.Errors != 0 {
		t.Errorf("got %+v, want %d of %d allowed", got, allowed, len(list))
	}
}
