package main

import (
	"archive/zip"
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
)

// samples are the commands that fill the data directory of a release, and that read it. $name differs between two
// rounds. Other variables are fields of earlier answers.
var samples = []struct {
	level         int
	writes, reads []string
}{
	{
		1,
		[]string{"policy create --name $name --algorithm fixed_window --rate 100 --calendar month", "policy assign $name $name", "limit check $name --weight 7"},
		[]string{"policy get $name", "limit status $name"},
	},
	{
		1,
		[]string{"session create $name --device os=iOS --ip 192.0.2.7 --attribute plan=pro"},
		[]string{"session list $name", "session validate $token --device os=iOS --ip 192.0.2.7"},
	},
	{1, []string{"link create https://example.com/$name --alias $name --expires-in 24h"}, []string{"link get $name"}},
	{
		2,
		[]string{"link create https://example.com/2 --alias old-$name", "link update old-$name --alias new-$name"},
		[]string{"link get new-$name", "link list"},
	},
	{2, []string{"flag create $name", "flag on $name"}, []string{"flag get $name", "flag history $name", "flag explain $name"}},
	{
		3,
		[]string{"queue enqueue $name --type later --delay 24h", "queue enqueue $name --type now --payload 42"},
		[]string{"queue tasks $name", "queue task $task_id", "queue timeline $task_id"},
	},
	{
		3,
		[]string{"key create $name --grant admin:* --owner $name@example.com", "approval protect flag $name/prod/*"},
		[]string{"key list", "approval protections", "audit list --kind config"},
	},
}

// volatile are the fields of answers that change with the port, or when a key or a session is used.
var volatile = []string{"short_url", "last_used_at", "last_seen_at", "expires_at"}

// recording is what a release answered about its data directory.
type recording struct {
	Time    time.Time
	Answers map[string]any // by command line
}

func releaseFile(level int, extension string) string {
	return filepath.Join("testdata", "releases", fmt.Sprint("level", level, extension))
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// The data of the first round is in the stored state. The release is killed after the second, which stays in the log.
func TestRecordARelease(t *testing.T) {
	program := os.Getenv("UPGRADE_FROM")
	if program == "" {
		t.Skip("writes golden files: run make golden-data")
	}
	const grpcAt, httpAt = "127.0.0.1:17600", "127.0.0.1:17680"
	known := map[string]any{"secret": ""}
	ask := func(line string) (answer map[string]any) {
		cmd := exec.CommandContext(t.Context(), program, strings.Fields(line+" -o json --addr "+grpcAt)...)
		cmd.Stderr, cmd.Env = t.Output(), []string{fmt.Sprint("HOLDFAST_API_KEY=", known["secret"])} // approvals need a key
		out, err := cmd.Output()
		if err := cmp.Or(err, json.Unmarshal(out, &answer)); err != nil {
			t.Fatalf("%s: %v\n%s", line, err, out)
		}
		return answer
	}
	dir, level, recorded := t.TempDir(), 0, recording{Answers: make(map[string]any)}
	for round, signal := range []os.Signal{os.Interrupt, os.Kill} {
		server := exec.CommandContext(t.Context(), program, "start", "--name", "n1", "--data", dir, "--bootstrap", "--shards", "2", "--replicas", "1",
			"--grpc", grpcAt, "--http", httpAt, "--peer", "127.0.0.1:0", "--gossip", "127.0.0.1:0")
		noError(t, server.Start())
		t.Cleanup(func() { _ = server.Wait() })
		known["secret"] = ""
		ask("cluster health --wait 60s")
		level = levelAt(t, httpAt)
		expand := func(line string) string {
			known["name"] = []string{"stored", "logged"}[round]
			return os.Expand(line, func(field string) string { return fmt.Sprint(known[field]) })
		}
		for _, s := range samples {
			if s.level > level {
				continue
			}
			for _, line := range s.writes {
				maps.Copy(known, ask(expand(line)))
			}
			for _, line := range s.reads {
				recorded.Answers[expand(line)] = nil
			}
		}
		for line := range recorded.Answers {
			recorded.Answers[line] = ask(line)
		}
		noError(t, server.Process.Signal(signal))
		_ = server.Wait() // an error if it was killed
	}
	recorded.Time = time.Now().UTC()
	var archive bytes.Buffer
	w := zip.NewWriter(&archive)
	answers, err := json.MarshalIndent(recorded, "", " ")
	noError(t, cmp.Or(err, w.AddFS(os.DirFS(dir)), w.Close()))
	noError(t, os.WriteFile(releaseFile(level, ".zip"), archive.Bytes(), 0o644))
	noError(t, os.WriteFile(releaseFile(level, ".json"), append(answers, '\n'), 0o644))
}

// levelAt returns the feature level of a node, from its metrics.
func levelAt(t *testing.T, addr string) int {
	t.Helper()
	r, err := http.Get("http://" + addr + "/metrics")
	noError(t, err)
	defer r.Body.Close()
	text, err := io.ReadAll(r.Body)
	noError(t, err)
	found := regexp.MustCompile(`holdfast_build_info.*level="(\d+)"`).FindSubmatch(text)
	if found == nil {
		t.Fatal("the metrics have no feature level")
	}
	level, err := strconv.Atoi(string(found[1]))
	noError(t, err)
	return level
}

func TestDataOfEveryReleaseGivesTheSameAnswers(t *testing.T) {
	for level := 1; level <= fsm.Level; level++ {
		text, err := os.ReadFile(releaseFile(level, ".json"))
		if level == fsm.Level && os.IsNotExist(err) {
			break // not released yet
		}
		var recorded recording
		if err := cmp.Or(err, json.Unmarshal(text, &recorded)); err != nil {
			t.Errorf("%v: run make golden-data FROM=<the release with level %d>", err, level)
			continue
		}
		t.Run(fmt.Sprint("level", level), func(t *testing.T) {
			addr := openRelease(t, level, recorded.Time)
			ask := func(line string) (answer any) {
				out, errs, code := shell.RunAt(t.Context(), addr, strings.Fields(line+" -o json")...)
				if err := json.Unmarshal([]byte(out), &answer); err != nil || code != 0 {
					t.Fatalf("%s: exit code %d\n%s%s", line, code, out, errs)
				}
				return answer
			}
			for line, want := range recorded.Answers {
				checkIncludes(t, line+": ", ask(line), want)
			}
			checkIncludes(t, "a new check: ", ask("limit check stored"), map[string]any{"remaining_quota": 92.0})
			checkIncludes(t, "nodes: ", ask("cluster nodes"), map[string]any{"nodes": []any{map[string]any{"version": "new", "level": float64(fsm.Level)}}})
		})
	}
}

// openRelease starts a node on the data of a release, and returns its address when it is upgraded. Its clock continues
// from when the data was written, so that nothing has expired.
func openRelease(t *testing.T, level int, written time.Time) (addr string) {
	t.Helper()
	archive, err := zip.OpenReader(releaseFile(level, ".zip"))
	noError(t, err)
	dir, age := t.TempDir(), time.Since(written)
	noError(t, cmp.Or(os.CopyFS(dir, archive), archive.Close()))
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	const anyPort = "127.0.0.1:0"
	p, err := process.Start(ctx, process.Config{GRPC: anyPort, HTTP: anyPort, Peer: anyPort, Node: node.Config{
		Name: "n1", Dir: dir, Gossip: anyPort, Timing: devTiming, Version: "new",
		Clock: func() time.Time { return time.Now().Add(-age) }, OnFatal: func(err error) { t.Error(err) },
	}})
	noError(t, err)
	t.Cleanup(func() { noError(t, p.Close(context.Background())) })
	noError(t, p.WaitReady(ctx))
	noError(t, retry(ctx, func() error {
		if self := p.Node.Topology().Nodes[0]; self.GRPC != p.GRPCAddr() || self.Level != fsm.Level {
			return fmt.Errorf("the catalog still has %+v", self)
		}
		return nil
	}))
	return p.GRPCAddr()
}

// checkIncludes compares two JSON values. The objects in got may have more fields.
func checkIncludes(t *testing.T, path string, got, want any) {
	t.Helper()
	switch want := want.(type) {
	case map[string]any:
		fields, _ := got.(map[string]any)
		for name := range want {
			if !slices.Contains(volatile, name) {
				checkIncludes(t, path+"."+name, fields[name], want[name])
			}
		}
	case []any:
		list, _ := got.([]any)
		if len(list) != len(want) {
			t.Errorf("%s is %v, want %v", path, got, want)
			return
		}
		for i := range want {
			checkIncludes(t, fmt.Sprintf("%s[%d]", path, i), list[i], want[i])
		}
	default:
		if got != want {
			t.Errorf("%s is %v, want %v", path, got, want)
		}
	}
}
