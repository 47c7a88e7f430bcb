package clients

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"testing"
	"time"

	"github.com/beanstalkd/go-beanstalk"

	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/internal/testenv/testproc"
)

// maxJobSize is the largest value that --beanstalk-job-size accepts, in bytes.
const maxJobSize = 200_000

// startDev starts three nodes in one process, with a beanstalk listener.
func startDev(t *testing.T, program, dir string) *testproc.Process {
	cmd := exec.CommandContext(t.Context(), program, "dev", "--nodes", "3", "--shards", "3", "--data", dir,
		"--grpc", anyPort, "--http", anyPort, "--beanstalk", anyPort, "--beanstalk-job-size", fmt.Sprint(maxJobSize))
	cmd.Stderr = t.Output()
	return testproc.MustStart(t, cmd)
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func dialBeanstalk(t *testing.T, addr string) *beanstalk.Conn {
	c, err := beanstalk.Dial("tcp", addr)
	must(t, err)
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func TestBeanstalk(t *testing.T) {
	program := build(t)
	dir := t.TempDir()
	dev := startDev(t, program, dir)
	addr := dev.Addr(t, "beanstalk")
	t.Run("same replies as beanstalkd", func(t *testing.T) { compareWithBeanstalkd(t, addr) }) // must run first, because it compares server-wide counters
	t.Run("go-beanstalk", func(t *testing.T) { useGoBeanstalk(t, addr) })
	t.Run("jackd", func(t *testing.T) {
		testenv.RequireBinary(t, "npm")
		into := t.TempDir()
		must(t, os.CopyFS(into, os.DirFS("testdata/jackd")))
		run(t, into, "npm", "ci", "--prefer-offline", "--no-audit", "--no-fund")
		run(t, into, "node", "client.cjs", fmt.Sprint(portOf(addr)))
	})

	// A reservation must not outlive a restart.
	c := dialBeanstalk(t, addr)
	id, err := c.Put([]byte("x"), 0, 0, time.Hour)
	must(t, err)
	_, err = c.ReserveJob(id)
	must(t, err)
	must(t, dev.Stop(testproc.Timeout))
	addr = startDev(t, program, dir).Addr(t, "beanstalk")
	if stats, err := dialBeanstalk(t, addr).StatsJob(id); stats["state"] != "ready" {
		t.Errorf("a reserved job after a restart: got %v, %v; want it ready", stats, err)
	}
}

func useGoBeanstalk(t *testing.T, addr string) {
	producer := dialBeanstalk(t, addr)
	worker := dialBeanstalk(t, addr)

	tube, watched := beanstalk.NewTube(producer, "go"), beanstalk.NewTubeSet(worker, "go", "idle")
	if _, _, err := watched.Reserve(0); !errors.Is(err, beanstalk.ErrTimeout) {
		t.Errorf("empty tubes: got %v, want a timeout", err)
	}

	body := bytes.Repeat([]byte("\x00\xff\r\n"), maxJobSize/4)
	id, err := tube.Put(body, 7, 0, time.Hour)
	must(t, err)

	wantJob := func(gotID uint64, got []byte, err error) {
		t.Helper()
		if err != nil || gotID != id || !bytes.Equal(got, body) {
			t.Fatalf("got job %d with %d bytes, %v; want job %d as it was put", gotID, len(got), err, id)
		}
	}

	wantJob(watched.Reserve(time.Minute))
	must(t, worker.Touch(id))
	must(t, worker.Release(id, 8, time.Hour))
	wantJob(tube.PeekDelayed())
	must(t, producer.KickJob(id))
	wantJob(watched.Reserve(time.Minute))
	must(t, worker.Bury(id, 9))

	wantJob(tube.PeekBuried())
	if n, err := tube.Kick(10); n != 1 {
		t.Errorf("kicked %d jobs, %v; want 1", n, err)
	}

	must(t, tube.Pause(time.Hour))
	if stats, err := tube.Stats(); stats["current-jobs-ready"] != "1" || stats["pause"] != "3600" {
		t.Errorf("got %v, %v; want a paused tube with a ready job", stats, err)
	}

	if names, err := producer.ListTubes(); !slices.Contains(names, "go") {
		t.Errorf("got tubes %v, %v; want go among them", names, err)
	}

	must(t, worker.Delete(id))
	if _, err := producer.Peek(id); !errors.Is(err, beanstalk.ErrNotFound) {
		t.Errorf("a deleted job: got %v, want not found", err)
	}
}
