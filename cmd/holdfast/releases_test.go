package main

import (
	"archive/zip"
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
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
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/process"
)

// releaseCommands lists the commands that write sample data to a server running a released version, and read it back. $name expands to
// "stored" in the first round of TestRecordARelease and to "logged" in the second. Any other variable expands to the field of that
// name in an earlier response.
var releaseCommands = []struct{ writes, reads []string }{
	{
		[]string{"policy create --name $name --algorithm fixed_window --rate 100 --calendar month", "policy assign $name $name", "limit check $name --weight 7"},
		[]string{"policy get $name", "limit status $name"},
	},
	{
		[]string{"session create $name --device os=iOS --ip 192.0.2.7 --attribute plan=pro"},
		[]string{"session list $name", "session validate $token --device os=iOS --ip 192.0.2.7"},
	},
	{[]string{"link create https://example.com/$name --alias $name --expires-in 24h"}, []string{"link get $name"}},
	{
		[]string{"link create https://example.com/2 --alias old-$name", "link update old-$name --alias new-$name"},
		[]string{"link get new-$name", "link list"},
	},
	{[]string{"flag create $name", "flag on $name"}, []string{"flag get $name", "flag history $name", "flag explain $name"}},
	{
		[]string{"queue enqueue $name --type later --delay 24h", "queue enqueue $name --type now --payload 42"},
		[]string{"queue tasks $name", "queue task $task_id", "queue timeline $task_id"},
	},
	{[]string{"counter add $name --delta 7"}, []string{"counter get $name"}},
	{[]string{"kv set $name text", "kv set @1/$name~FF 7 --ttl 24h", "kv quota 1GiB"}, []string{"kv get $name", "kv get @1/$name~FF"}},
	{
		[]string{"notify template put $name --channel in_app --body Hello", "notify send $name --user $name --at 24h"},
		[]string{"notify template get $name", "notify status $job_id"},
	},
	{[]string{"file space put $name", "file put $name " + sampleFile("phrases.tsv")}, []string{"file list $name"}},
	{[]string{"activity create $name", "activity import $name " + sampleFile("events.jsonl")}, []string{"activity get $name"}},
	{
		[]string{"metric class put $name --match heat --database $name", "metric push " + sampleFile("samples.txt") + " --database $name"},
		[]string{"metric class list --database $name"},
	},
	{[]string{"suggest create $name", "suggest import $name " + sampleFile("phrases.tsv")}, []string{"suggest get $name"}},
	{
		[]string{"key create $name --grant admin:* --owner $name@example.com", "approval protect flag $name/prod/*"},
		[]string{"key list", "approval protections", "audit list --kind config"},
	},
}

func sampleFile(name string) string { return filepath.Join("testdata", "releases", "samples", name) }

// volatileFields are the response fields that comparisons skip, because they depend on the server's port or change whenever an API key
// or a session is used.
var volatileFields = []string{"short_url", "last_used_at", "last_seen_at", "expires_at", "url"}

// recording holds a release's responses to the read commands, and the time when they were recorded.
type recording struct {
	Time    time.Time
	Answers map[string]any // responses, keyed by command line
}

// releaseFile returns the path of a golden file. A release's .zip file contains two folders, "data" and "backup".
func releaseFile(name, extension string) string {
	return filepath.Join("testdata", "releases", name+extension)
}

func levelName(level int) string { return fmt.Sprint("level", level) }

// unpack returns a new directory with the content of a golden archive.
func unpack(t *testing.T, name string) string {
	t.Helper()
	archive, err := zip.OpenReader(releaseFile(name, ".zip"))
	noError(t, err)
	dir := t.TempDir()
	noError(t, cmp.Or(os.CopyFS(dir, archive), archive.Close()))
	return dir
}

func noError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// TestRecordARelease writes the golden files of the binary named by UPGRADE_FROM, in two rounds. The first ends with a clean
// shutdown, so its data is flushed to the state store. The second ends with a kill, so its data is only in the Raft log. The
// backup contains both rounds.
func TestRecordARelease(t *testing.T) {
	program := os.Getenv("UPGRADE_FROM")
	if program == "" {
		t.Skip("writes golden files: run make golden-data")
	}

	const grpcAt, httpAt = "127.0.0.1:17600", "127.0.0.1:17680"
	variables := map[string]any{"secret": ""}
	runOld := func(line string) (resp map[string]any) {
		cmd := exec.CommandContext(t.Context(), program, strings.Fields(line+" -o json --addr "+grpcAt)...)
		cmd.Stderr, cmd.Env = t.Output(), []string{fmt.Sprint("HOLDFAST_API_KEY=", variables["secret"])} // approvals need a key

		out, err := cmd.Output()
		if err := cmp.Or(err, json.Unmarshal(out, &resp)); err != nil {
			t.Fatalf("%s: %v\n%s", line, err, out)
		}
		return resp
	}

	dir := t.TempDir()
	level := 0
	recorded := recording{Answers: make(map[string]any)}
	for round, signal := range []os.Signal{os.Interrupt, os.Kill} {
		cmd := exec.CommandContext(t.Context(), program, "start", "--name", "n1", "--data", filepath.Join(dir, "data"), "--bootstrap", "--shards", "2", "--replicas", "1",
			"--grpc", grpcAt, "--http", httpAt, "--peer", "127.0.0.1:0", "--gossip", "127.0.0.1:0")
		server := testproc.MustStart(t, cmd)

		variables["secret"] = ""
		runOld("cluster health --wait 60s")
		level = featureLevelOf(t, httpAt)

		expand := func(line string) string {
			variables["name"] = []string{"stored", "logged"}[round]
			return os.Expand(line, func(field string) string { return fmt.Sprint(variables[field]) })
		}

		for _, s := range releaseCommands {
			for _, line := range s.writes {
				maps.Copy(variables, runOld(expand(line)))
			}
			for _, line := range s.reads {
				recorded.Answers[expand(line)] = nil
			}
		}

		if signal == os.Kill {
			runOld("backup create " + filepath.Join(dir, "backup"))
		}

		for line := range recorded.Answers {
			recorded.Answers[line] = runOld(line)
		}

		noError(t, server.Signal(signal))
		_ = server.Wait() // an error if it was killed
	}

	recorded.Time = time.Now().UTC()
	var archive bytes.Buffer
	w := zip.NewWriter(&archive)
	encoded, err := json.MarshalIndent(recorded, "", " ")
	noError(t, cmp.Or(err, w.AddFS(os.DirFS(dir)), w.Close()))
	noError(t, os.WriteFile(releaseFile(levelName(level), ".zip"), archive.Bytes(), 0o644))
	noError(t, os.WriteFile(releaseFile(levelName(level), ".json"), append(encoded, '\n'), 0o644))
}

// featureLevelOf returns the feature level of a node, from its metrics.
func featureLevelOf(t *testing.T, addr string) int {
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

// upgradedRelease is the base name of the golden files of a cluster that was created at feature level 1 and later upgraded to commit
// b01553cd. Its Raft logs still contain entries from before the upgrade.
const upgradedRelease = "inherited"

// eachRelease runs test as a subtest on the golden files of each supported release. names lists the base names of additional golden
// files to run it on.
func eachRelease(t *testing.T, test func(t *testing.T, dir string, recorded recording), names ...string) {
	for level := fsm.MinLevel; level <= fsm.Level; level++ {
		names = append(names, levelName(level))
	}

	for _, name := range names {
		text, err := os.ReadFile(releaseFile(name, ".json"))
		isUnreleased := name == levelName(fsm.Level) && fsm.Level > fsm.MinLevel
		if isUnreleased && os.IsNotExist(err) {
			continue
		}

		var recorded recording
		if err := cmp.Or(err, json.Unmarshal(text, &recorded)); err != nil {
			t.Errorf("%v: run make golden-data FROM=<the release of %s>", err, name)
			continue
		}
		t.Run(name, func(t *testing.T) { test(t, unpack(t, name), recorded) })
	}
}

// runJSON runs a command line that has to succeed, and returns its response.
func runJSON(t *testing.T, addr, line string) (resp any) {
	t.Helper()
	out, errs, code := shell.RunAt(t.Context(), addr, strings.Fields(line+" -o json")...)
	if err := json.Unmarshal([]byte(out), &resp); err != nil || code != 0 {
		t.Fatalf("%s: exit code %d\n%s%s", line, code, out, errs)
	}
	return resp
}

func TestDataOfEveryReleaseGivesTheSameAnswers(t *testing.T) {
	eachRelease(t, func(t *testing.T, dir string, recorded recording) {
		addr := startNodeAtTime(t, filepath.Join(dir, "data"), recorded.Time)
		for line, want := range recorded.Answers {
			checkIncludes(t, line+": ", runJSON(t, addr, line), want)
		}

		checkIncludes(t, "a new check: ", runJSON(t, addr, "limit check stored"), map[string]any{"remaining_quota": 92.0})
		self := map[string]any{"version": "new", "level": float64(fsm.Level)}
		checkIncludes(t, "nodes: ", runJSON(t, addr, "cluster nodes"), map[string]any{"nodes": []any{self}})
	})
}

func TestBackupOfEveryReleaseReturnsRecordedResponses(t *testing.T) {
	testenv.Slow(t)
	eachRelease(t, func(t *testing.T, dir string, recorded recording) {
		addr := startNodeAtTime(t, t.TempDir(), recorded.Time)
		runJSON(t, addr, "backup restore "+filepath.Join(dir, "backup"))
		runJSON(t, addr, "backup resume")

		for line, want := range recorded.Answers {
			if !strings.HasPrefix(line, "audit list") { // the restore adds records
				checkIncludes(t, line+": ", runJSON(t, addr, line), want)
			}
		}

		checkIncludes(t, "a new check: ", runJSON(t, addr, "limit check stored"), map[string]any{"remaining_quota": 92.0})
	}, upgradedRelease)
}

// describeFiles maps the path of each file and folder under dir to its mode, modification time and content hash.
func describeFiles(t *testing.T, dir string) map[string]string {
	t.Helper()
	files := make(map[string]string)
	noError(t, filepath.Walk(dir, func(path string, info os.FileInfo, err error) error {
		if err != nil {
			return err
		}

		var content []byte
		if !info.IsDir() {
			content, err = os.ReadFile(path)
		}

		files[path] = fmt.Sprintf("%v %v %x", info.Mode(), info.ModTime(), sha256.Sum256(content))
		return err
	}))

	return files
}

func TestDataThatIsTooOldIsRejectedUntouched(t *testing.T) {
	t.Run("feature level 3", func(t *testing.T) {
		checkRejectedUntouched(t, func() string { return unpack(t, "too-old") })
	})
	t.Run("old entries in the logs", func(t *testing.T) {
		checkRejectedUntouched(t, func() string { return filepath.Join(unpack(t, upgradedRelease), "data") })
	})
}

// checkRejectedUntouched checks that each command that opens a data directory rejects the data as too old and modifies no file. Each
// command gets a fresh directory from newCopy.
func checkRejectedUntouched(t *testing.T, newCopy func() (dir string)) {
	ring := filepath.Join(t.TempDir(), "ring.json")
	shell.Must(t, "encryption", "create", ring)

	const ports = " --grpc 127.0.0.1:0 --http 127.0.0.1:0"
	const start = "start --name n1 --peer 127.0.0.1:0 --gossip 127.0.0.1:0" + ports
	for _, line := range []string{
		start, start + " --bootstrap", start + " --encryption-keys " + ring, "dev" + ports, "cluster recover", "debug log --shard 1",
	} {
		dir := newCopy()
		noError(t, os.Chmod(dir, 0o755))
		before := describeFiles(t, dir)
		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second) // stops the node if it unexpectedly starts
		_, errs, code := shell.RunAt(ctx, "127.0.0.1:1", strings.Fields(line+" --data "+dir)...)

		cancel()
		if code == 0 || !strings.Contains(errs, fsm.AdviceTooOld) {
			t.Errorf("%s: got exit code %d and %q, want an error with advice", line, code, errs)
		}

		if after := describeFiles(t, dir); !maps.Equal(before, after) {
			t.Errorf("%s: got the files %v, want %v", line, after, before)
		}
	}
}

// startNodeAtTime starts a node on dir, and returns its gRPC address once the catalog has the node's current address and feature
// level. If dir is empty, the node bootstraps a new cluster. The node's clock starts at recordedAt, so that none of the recorded data
// has expired.
func startNodeAtTime(t *testing.T, dir string, recordedAt time.Time) (addr string) {
	t.Helper()
	age := time.Since(recordedAt)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()

	const anyPort = "127.0.0.1:0"
	p, err := process.Start(ctx, process.Config{GRPC: anyPort, HTTP: anyPort, Peer: anyPort, Node: node.Config{
		Name: "n1", Dir: dir, Gossip: anyPort, Timing: devTiming, Version: "new", Bootstrap: true, Shards: 3, Replicas: 1,
		Clock: func() time.Time { return time.Now().Add(-age) }, OnFatal: func(err error) { t.Error(err) },
	}})

	noError(t, err)
	t.Cleanup(func() { noError(t, p.Close(context.Background())) })

	noError(t, p.WaitReady(ctx))
	noError(t, testproc.Poll(ctx, time.Minute, func() error {
		if self := p.Node.Topology().Nodes[0]; self.GRPC != p.GRPCAddr() || self.Level != fsm.Level {
			return fmt.Errorf("the catalog still has %+v", self)
		}
		return nil
	}))
	return p.GRPCAddr()
}

// checkIncludes checks that the JSON value got equals want, ignoring volatileFields and any object fields that only got has.
func checkIncludes(t *testing.T, path string, got, want any) {
	t.Helper()
	switch want := want.(type) {
	case map[string]any:
		fields, _ := got.(map[string]any)
		for name := range want {
			if !slices.Contains(volatileFields, name) {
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
