package bolt

import (
	"encoding/hex"
	"errors"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// After a failed write it is unknown what is on disk, so the process must stop, as it does with the Pebble-based log.
func TestAFailedWriteIsFatal(t *testing.T) {
	var fatal error
	p, err := Open(Options{Dir: t.TempDir(), OnFatal: func(err error) { fatal = err }})
	if err != nil {
		t.Fatal(err)
	}

	l, err := p.Open(1)
	if err != nil {
		t.Fatal(err)
	}

	if err := l.StoreLog(&raft.Log{Index: 1, Term: 1}); err != nil || fatal != nil {
		t.Fatalf("a write: %v, fatal: %v", err, fatal)
	}
	if err := l.Close(); err != nil { // a closed file stands in for a failing disk
		t.Fatal(err)
	}
	if err := l.StoreLog(&raft.Log{Index: 2, Term: 1}); err == nil || fatal == nil {
		t.Errorf("a write to a closed file: %v, fatal: %v", err, fatal)
	}
}

func TestTheNewestEntryIsReadFromMemoryUntilItIsReplacedOrDeleted(t *testing.T) {
	p, err := Open(Options{Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}

	opened, err := p.Open(1)
	if err != nil {
		t.Fatal(err)
	}
	defer opened.Close()

	l := opened.(*log)
	var got raft.Log
	for term := uint64(1); term <= 2; term++ {
		err := errors.Join(l.StoreLogs([]*raft.Log{{Index: 1, Term: term}, {Index: 2, Term: term}}), l.DeleteRange(1, 1))
		if err != nil {
			t.Fatal(err)
		}

		before := l.store.Stats().TxN
		if err := l.GetLog(2, &got); err != nil || got.Term != term {
			t.Errorf("the entry has term %d, %v; want %d", got.Term, err, term)
		}

		if reads := l.store.Stats().TxN - before; reads != 0 {
			t.Errorf("the file was read %d times, want 0", reads)
		}
	}

	if err := l.DeleteRange(2, 2); err != nil {
		t.Fatal(err)
	}
	if err := l.GetLog(2, &got); !errors.Is(err, raft.ErrLogNotFound) {
		t.Errorf("reading the deleted entry: %v, want %v", err, raft.ErrLogNotFound)
	}
}

// A node must find the vote that an older version stored, so its encoding must not change.
func TestTheStoredVoteIsPinned(t *testing.T) {
	p, err := Open(Options{Dir: t.TempDir()})
	if err != nil {
		t.Fatal(err)
	}

	opened, err := p.Open(1)
	if err != nil {
		t.Fatal(err)
	}
	defer opened.Close()

	if err := opened.SetUint64([]byte(raftlog.KeyVoteTerm), 7); err != nil {
		t.Fatal(err)
	}
	if err := opened.Set([]byte(raftlog.KeyVoteCandidate), []byte("n1/1")); err != nil {
		t.Fatal(err)
	}

	stored, err := opened.(*log).store.Get([]byte("Vote"))
	if got := hex.EncodeToString(stored); err != nil || got != "00000000000000076e312f310a37baad" {
		t.Errorf("the vote is stored as %s, %v", got, err)
	}
}

// A node must be able to check the entries that an older version stored, so the checksum must not change.
func TestTheStoredChecksumIsPinned(t *testing.T) {
	l := &log{group: 7}
	e := raft.Log{Index: 301, Term: 5, Type: raft.LogCommand, Data: []byte("data"), Extensions: []byte("ext")}

	stored := l.addChecksum(&e)
	if got := hex.EncodeToString(stored.Extensions); got != "65787498a9762a" {
		t.Errorf("the extensions are stored as %s", got)
	}

	if err := l.stripChecksum(301, &stored); err != nil || string(stored.Extensions) != "ext" {
		t.Errorf("the extensions are read as %q, %v", stored.Extensions, err)
	}
}
