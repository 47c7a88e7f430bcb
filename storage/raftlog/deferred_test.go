package raftlog_test

import (
	"math"
	"math/rand/v2"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

func commands(term, first, last uint64) []*raft.Log {
	var logs []*raft.Log
	for i := first; i <= last; i++ {
		logs = append(logs, &raft.Log{Index: i, Term: term, Data: []byte("x")})
	}
	return logs
}

// deferredLog opens a log with deferred syncs, each of which takes one second.
func deferredLog(t *testing.T, fs vfs.FS) (raftlog.Log, raftlog.Durability) {
	t.Helper()
	s, err := raftlog.Open(raftlog.Options{FS: fs, Dir: "log", BeforeSync: func() { time.Sleep(time.Second) }, OnFatal: func(err error) { t.Error(err) }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := s.Close(); err != nil {
			t.Error(err)
		}
	})

	l, err := s.Open(1)
	if err != nil {
		t.Fatal(err)
	}
	return l, l.DeferSyncs()
}

func TestADeferredLogReportsWhenEntriesAreOnDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, d := deferredLog(t, vfs.NewMem())
		begin := time.Now()
		at := func(want time.Duration, what string) {
			t.Helper()
			if got := time.Since(begin); got != want {
				t.Errorf("%s after %v, want %v", what, got, want)
			}
		}

		store := func(logs []*raft.Log) {
			t.Helper()
			if err := l.StoreLogs(logs); err != nil {
				t.Fatal(err)
			}
		}

		durableAt := make(map[uint64]time.Duration)
		when := func(index uint64) {
			d.When(index, func(err error) {
				if err != nil {
					t.Error(err)
				}
				durableAt[index] = time.Since(begin)
			})
		}

		if d.Durable() != math.MaxUint64 {
			t.Errorf("an empty log is durable up to %d", d.Durable())
		}

		store(commands(1, 1, 3))
		at(0, "stored")
		synctest.Wait() // the first sync has begun: later writes are part of the second one
		store(commands(1, 4, 5))
		when(2)

		when(5)
		if got := d.Durable(); got != 0 {
			t.Errorf("durable up to %d before any sync", got)
		}

		if last, _ := l.LastIndex(); last != 5 {
			t.Errorf("the log ends at %d", last)
		}

		time.Sleep(1500 * time.Millisecond)
		if got := d.Durable(); got != 3 {
			t.Errorf("durable up to %d after the first sync, want 3", got)
		}

		time.Sleep(time.Second)
		synctest.Wait()
		if durableAt[2] != time.Second || durableAt[5] != 2*time.Second || d.Durable() != math.MaxUint64 {
			t.Errorf("entries were reported at %v, want 2 after 1s and 5 after 2s; durable up to %d", durableAt, d.Durable())
		}

		when(5)
		if durableAt[5] != 2500*time.Millisecond {
			t.Errorf("an entry that is already on disk was reported after %v, want at once", durableAt[5])
		}

		// StoreLogs waits for entries that Raft itself acts on, and for all entries before them.
		begin = time.Now()
		store(commands(1, 6, 6))
		synctest.Wait()
		store([]*raft.Log{{Index: 7, Term: 1, Type: raft.LogConfiguration}})

		at(2*time.Second, "a configuration is stored")
		if d.Durable() != math.MaxUint64 {
			t.Errorf("durable up to %d after a configuration", d.Durable())
		}
	})
}

// The sync of the replaced entry does not make the new one durable.
func TestAReplacedEntryWaitsForItsOwnSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, d := deferredLog(t, vfs.NewMem())
		if err := l.StoreLogs(commands(1, 1, 9)); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()

		if err := l.DeleteRange(5, 9); err != nil {
			t.Fatal(err)
		}
		if err := l.StoreLogs(commands(2, 5, 6)); err != nil {
			t.Fatal(err)
		}

		begin := time.Now()
		notified := make(map[uint64]time.Duration)
		for _, index := range []uint64{4, 5, 6} {
			d.When(index, func(error) { notified[index] = time.Since(begin) })
		}

		time.Sleep(1500 * time.Millisecond)
		if got := d.Durable(); got != 4 {
			t.Errorf("durable up to %d, want 4", got)
		}

		time.Sleep(time.Second)
		synctest.Wait()
		if notified[4] != time.Second || notified[5] != 2*time.Second || notified[6] != 2*time.Second {
			t.Errorf("entries were reported at %v, want 4 after 1s, 5 and 6 after 2s", notified)
		}
	})
}

func TestAPowerCutLosesNoEntryThatWasReportedAsDurable(t *testing.T) {
	missing := 0
	for seed := range uint64(20) {
		rng := rand.New(rand.NewPCG(seed, 2))
		fs := vfs.NewCrashableMem()
		s := open(t, fs, "log")
		l, err := s.Open(1)
		if err != nil {
			t.Fatal(err)
		}

		d := l.DeferSyncs()
		durableIndexes := make(chan uint64, 1000)
		written := uint64(0)
		for range 1 + rng.IntN(100) {
			written++
			if err := l.StoreLogs(commands(1, written, written)); err != nil {
				t.Fatal(err)
			}

			index := written
			d.When(index, func(err error) {
				if err == nil {
					durableIndexes <- index
				}
			})
		}

		lastDurable := uint64(0)
		for len(durableIndexes) > 0 {
			lastDurable = max(lastDurable, <-durableIndexes)
		}

		crashed := fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 0, RNG: rng})
		if err := s.Close(); err != nil {
			t.Fatal(err)
		}

		again := open(t, crashed, "log")
		got, err := again.Open(1)
		if err != nil {
			t.Fatal(err)
		}

		last, _ := got.LastIndex()
		if last < lastDurable {
			t.Errorf("seed %d: %d entries after the power cut, but %d were reported as durable", seed, last, lastDurable)
		}

		missing += int(written - last)
		if err := again.Close(); err != nil {
			t.Fatal(err)
		}
	}

	if missing == 0 {
		t.Error("no power cut has lost an entry: nothing was tested")
	}
}

func TestClosingTheLogNotifiesAllWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, err := raftlog.Open(raftlog.Options{FS: vfs.NewMem(), Dir: "log", BeforeSync: func() { time.Sleep(time.Second) }})
		if err != nil {
			t.Fatal(err)
		}

		l, err := s.Open(1)
		if err != nil {
			t.Fatal(err)
		}

		d := l.DeferSyncs()
		if err := l.StoreLogs(commands(1, 1, 1)); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()

		if err := l.StoreLogs(commands(1, 2, 2)); err != nil {
			t.Fatal(err)
		}

		notified := make(map[uint64]error)
		for _, index := range []uint64{1, 2} {
			d.When(index, func(err error) { notified[index] = err })
		}

		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
		if err, ok := notified[1]; !ok || err != nil {
			t.Errorf("entry 1, which the running sync covers: error %v, reported: %t", err, ok)
		}
		if _, ok := notified[2]; !ok {
			t.Error("entry 2 was not reported")
		}
	})
}
