package pace

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

const logBytes = 32 << 20

// sink is a file system that drops what is written.
type sink struct{ vfs.FS }

func newSink() sink { return sink{vfs.NewMem()} }

func (s sink) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := s.FS.Create(name, category)
	return sinkFile{f}, err
}

type sinkFile struct{ vfs.File }

func (sinkFile) Write(p []byte) (int, error) { return len(p), nil }

func newPacingFS() *FS {
	fs := New(newSink(), logBytes)
	fs.Resume()
	return fs
}

// write returns how long it takes to write n bytes to files of the category. It uses the same table size and write size as Pebble.
func write(t *testing.T, fs vfs.FS, category vfs.DiskWriteCategory, n int) time.Duration {
	t.Helper()
	start := time.Now()

	step := make([]byte, 4<<10)
	for n > 0 {
		f, err := fs.Create("table.sst", category)
		if err != nil {
			t.Fatal(err)
		}

		for table := 2 << 20; n > 0 && table > 0; table -= len(step) {
			if k, err := f.Write(step); k != len(step) || err != nil {
				t.Fatalf("wrote %d bytes of %d: %v", k, len(step), err)
			}
			n -= len(step)
		}

		if err := f.Close(); err != nil {
			t.Fatal(err)
		}
	}

	return time.Since(start)
}

func createWAL(t *testing.T, fs vfs.FS, log string) {
	t.Helper()
	f, err := fs.Create(log, "pebble-wal")
	if err != nil {
		t.Fatal(err)
	}

	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
}

func wantAbout(t *testing.T, what string, got, want time.Duration) {
	t.Helper()
	if got < want-want/20-maxCredit-minPause || got > want+want/20+minPause {
		t.Errorf("%s took %v, want %v", what, got, want)
	}
}

func TestATableIsWrittenFasterThanItsLogWasFilled(t *testing.T) {
	for _, test := range []struct {
		name         string
		filled, want time.Duration
	}{
		{"as fast as the log was filled", 4 * time.Second, time.Second},
		{"faster for a busy log", 400 * time.Millisecond, 100 * time.Millisecond},
		{"not slower than necessary after a quiet hour", time.Hour, 2 * time.Second},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				fs := newPacingFS()
				createWAL(t, fs, "1.log")
				time.Sleep(test.filled)
				createWAL(t, fs, "2.log")

				wantAbout(t, "a memtable", write(t, fs, Flush, logBytes), test.want)
				if took := write(t, fs, Compaction, logBytes); took != 0 {
					t.Errorf("a compaction took %v", took)
				}
			})
		})
	}
}

// The rate derived from the newest WAL applies even to a running flush, so that a burst of writes does not stall waiting for
// a free memtable.
func TestAFasterLogSpeedsUpATableThatIsBeingWritten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := newPacingFS()
		createWAL(t, fs, "1.log")
		time.Sleep(8 * time.Second)
		createWAL(t, fs, "2.log") // 16 MiB/s

		go func() {
			time.Sleep(time.Second)
			f, err := fs.ReuseForWrite("1.log", "3.log", "pebble-wal") // 128 MiB/s
			if err != nil {
				t.Error(err)
				return
			}

			_ = f.Close()
		}()

		wantAbout(t, "the table", write(t, fs, Flush, logBytes), time.Second+time.Second/8)
	})
}

// A timer's lateness often exceeds the time that a write of a few KiB takes, and a busy disk can delay writes for much
// longer. The pacer must therefore pause rarely, and catch up after a short delay.
func TestPausesAreFewAndCompensateForShortDelays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, err := newPacingFS().Create("table.sst", Flush)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()

		// write writes as much as the rate allows in d, and returns how long it took and the number of pauses.
		write := func(d time.Duration) (took time.Duration, pauses int) {
			t.Helper()
			start := time.Now()

			for written := time.Duration(0); written < d; written += time.Second * 4 / (minRate >> 10) {
				before := time.Now()
				if _, err := f.Write(make([]byte, 4<<10)); err != nil {
					t.Fatal(err)
				}

				if p := time.Since(before); p > 0 {
					pauses++
					if p < minPause {
						t.Errorf("a pause of %v", p)
					}
				}
			}

			return time.Since(start), pauses
		}

		for _, test := range []struct{ late, write, least, most time.Duration }{
			{0, time.Second, time.Second - maxCredit - 2*minPause, time.Second},
			{maxCredit / 2, time.Second, time.Second - maxCredit/2 - 2*minPause, time.Second - maxCredit/2 + minPause},
			{time.Second, time.Second, time.Second - maxCredit - 2*minPause, time.Second - maxCredit + minPause},
		} {
			time.Sleep(test.late)
			if took, pauses := write(test.write); took < test.least || took > test.most || pauses > int(test.write/minPause) {
				t.Errorf("after a delay of %v, writing the bytes allowed in %v took %v with %d pauses, want %v to %v", test.late, test.write, took, pauses, test.least, test.most)
			}
		}
	})
}

func TestSuspendDisablesPacingUntilResume(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := New(newSink(), logBytes)
		if took := write(t, fs, Flush, logBytes); took != 0 {
			t.Errorf("before the first Resume a table took %v", took)
		}

		fs.Resume()
		var events pebble.EventListener
		fs.Listen(&events)

		go func() {
			time.Sleep(time.Second)
			fs.Suspend()
			events.WriteStallBegin(pebble.WriteStallBeginInfo{})
			events.WriteStallEnd()
		}()

		wantAbout(t, "a table, hurried after a second,", write(t, fs, Flush, logBytes), time.Second)
		if took := write(t, fs, Flush, logBytes); took != 0 {
			t.Errorf("with pacing still suspended, the next table took %v", took)
		}

		fs.Resume()
		wantAbout(t, "a table, after all hurry,", write(t, fs, Flush, logBytes), 2*time.Second)

		// Data that was written without pauses does not delay later writes.
		f, err := fs.Create("half.sst", Flush)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()

		fs.Suspend()
		for _, resume := range []bool{false, true} {
			if resume {
				fs.Resume()
			}
			start := time.Now()
			if _, err := f.Write(make([]byte, logBytes)); err != nil || time.Since(start) > 0 {
				t.Errorf("half a table took %v, %v", time.Since(start), err)
			}
		}

		time.Sleep(2 * time.Second) // wait out the pause that the second, paced write has incurred
		events.WriteStallBegin(pebble.WriteStallBeginInfo{})
		if took := write(t, fs, Flush, logBytes); took != 0 {
			t.Errorf("during a write stall, a table took %v", took)
		}
	})
}

func TestCompactionsYieldToSlowCallsUnlessBehindOrSuspended(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const work = 100 * time.Millisecond
		var pacer sleep.Pacer
		fs := newPacingFS()
		f, err := fs.Create("table.sst", Compaction)
		if err != nil {
			t.Fatal(err)
		}
		defer f.Close()

		compact := func() time.Duration {
			start := time.Now()
			for range work / time.Millisecond {
				pacer.Observe(time.Second)
				time.Sleep(time.Millisecond)
				if _, err := f.Write([]byte("block")); err != nil {
					t.Fatal(err)
				}
			}
			return time.Since(start)
		}

		fs.PaceCompactions(&pacer)
		if took := compact(); took < 4*work {
			t.Errorf("beside slow calls, %v of work took %v", work, took)
		}

		fs.Suspend()
		if took := compact(); took != work {
			t.Errorf("while pacing is suspended, %v of work took %v", work, took)
		}
		fs.Resume()

		fs.PaceCompactions(nil)
		if took := compact(); took != work {
			t.Errorf("without a pacer, %v of work took %v", work, took)
		}
	})
}
