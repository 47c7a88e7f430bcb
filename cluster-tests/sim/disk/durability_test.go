package disk

import (
	"errors"
	"runtime"
	"strings"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// openLog opens the Raft log of group 1 on fs, and returns it with a function that closes it. d tracks what the log reports as
// durable.
func openLog(t *testing.T, d *Disk, fs vfs.FS) (raftlog.Log, func()) {
	t.Helper()
	p, err := raftlog.Open(raftlog.Options{FS: fs, Dir: "raft", OnFatal: func(err error) { t.Error(err) }})
	if err != nil {
		t.Fatal(err)
	}

	l, err := d.WrapLog(p).Open(1)
	if err != nil {
		t.Fatal(err)
	}

	return l, func() {
		if err := errors.Join(l.Close(), p.Close()); err != nil {
			t.Error(err)
		}
	}
}

// fill stores entries 1 to 5, term 3 and a vote, and then deletes entry 5.
func fill(t *testing.T, l raftlog.Log) {
	t.Helper()
	for index := uint64(1); index <= 5; index++ {
		if err := l.StoreLog(&raft.Log{Index: index, Term: 3}); err != nil {
			t.Fatal(err)
		}
	}

	if err := errors.Join(l.SetUint64([]byte(keyTerm), 3), l.SetUint64([]byte(raftlog.KeyVoteTerm), 3),
		l.Set([]byte(raftlog.KeyVoteCandidate), []byte("n1/1")), l.DeleteRange(5, 5)); err != nil {
		t.Fatal(err)
	}
}

// After a restart, the disk detects data that a log reported as stored but that is missing. It does not report the loss of deleted
// entries or of a half-written vote.
func TestDurabilityViolationsReportLostData(t *testing.T) {
	d := New()
	l, closeLog := openLog(t, d, d)
	fill(t, l)
	if err := l.SetUint64([]byte(raftlog.KeyVoteTerm), 4); err != nil {
		t.Fatal(err)
	}

	closeLog()
	d = d.Crash(0, nil)
	_, closeLog = openLog(t, d, d)

	closeLog()
	if lost := d.DurabilityViolations(); len(lost) > 0 {
		t.Fatalf("DurabilityViolations() = %v, want none", lost)
	}

	_, closeLog = openLog(t, d, vfs.NewMem()) // on an empty disk, everything is lost
	closeLog()

	text := errors.Join(d.DurabilityViolations()...).Error()
	for _, what := range []string{"term 3 was stored", "the vote {3 n1/1} was stored", "entries up to 4 were stored"} {
		if !strings.Contains(text, what) {
			t.Errorf("DurabilityViolations() does not mention %q: %s", what, text)
		}
	}
}

func TestCutAtFiresAtRequestedWrite(t *testing.T) {
	d := New()
	l, closeLog := openLog(t, d, d)
	defer closeLog()

	var cuts []string
	d.CutAt(Entries, 3, func() {
		last, err := l.LastIndex()
		if err != nil || last != 3 {
			t.Errorf("the power is cut at entry %d, %v", last, err)
		}
		cuts = append(cuts, "entry")
	})

	fill(t, l)
	d.CutAt(Votes, 2, func() { cuts = append(cuts, "vote") }) // a vote has two writes
	if err := errors.Join(l.SetUint64([]byte(raftlog.KeyVoteTerm), 4), l.Set([]byte(raftlog.KeyVoteCandidate), []byte("n2/1"))); err != nil {
		t.Fatal(err)
	}

	d.CutAt(Entries, 1, nil)
	fill(t, l)
	if strings.Join(cuts, ", ") != "entry, vote" {
		t.Errorf("the power was cut at %v", cuts)
	}
}

// Several goroutines may call Durable concurrently. No call may return an index before the disk has recorded that index as
// durable.
func TestDurableRecordsIndexBeforeReturning(t *testing.T) {
	d := New()
	l, closeLog := openLog(t, d, d)
	defer closeLog()

	durability := l.DeferSyncs()
	for index := uint64(1); index <= 1000; index++ {
		if err := l.StoreLog(&raft.Log{Index: index, Term: 1, Type: raft.LogCommand}); err != nil {
			t.Fatal(err)
		}

		var readers sync.WaitGroup
		for range 8 {
			readers.Go(func() {
				for durability.Durable() < index {
					runtime.Gosched()
				}
				d.CheckDurable(1, index)
			})
		}
		readers.Wait()
	}

	if lost := d.DurabilityViolations(); len(lost) > 0 {
		t.Errorf("DurabilityViolations() returned %d errors, want none; first: %v", len(lost), lost[0])
	}
}
