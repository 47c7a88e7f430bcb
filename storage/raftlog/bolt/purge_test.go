package bolt

import (
	"errors"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

func TestPurgeRemovesDeletedEntriesAndKeepsConcurrentWrites(t *testing.T) {
	const secret, last = "the secret", 50
	check := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}

	dir := t.TempDir()
	p, err := Open(Options{Dir: dir, OnFatal: func(err error) { t.Errorf("fatal: %v", err) }})
	check(err)
	l, err := p.Open(1)
	check(err)

	check(l.SetUint64([]byte(raftlog.KeyCurrentTerm), 7))
	check(l.StoreLog(&raft.Log{Index: 1, Term: 7, Data: []byte(strings.Repeat(secret, 100_000))}))
	check(l.StoreLog(&raft.Log{Index: 2, Term: 7}))
	check(l.DeleteRange(1, 1))
	if len(testenv.Grep(t, dir, secret)) == 0 {
		t.Fatal("the deleted entry is gone without a purge")
	}

	var writer sync.WaitGroup
	writer.Go(func() {
		for index := uint64(3); index <= last; index++ {
			if err := errors.Join(l.StoreLog(&raft.Log{Index: index, Term: 7}), l.GetLog(index-1, new(raft.Log))); err != nil {
				t.Errorf("entry %d: %v", index, err)
			}
		}
	})
	err = errors.Join(p.Purge(t.Context()), p.Purge(t.Context()))
	writer.Wait()
	check(err)

	if found := testenv.Grep(t, dir, secret); len(found) > 0 {
		t.Errorf("after the purge, the deleted entry is in %v", found)
	}

	// A crash during a purge leaves a copy behind.
	check(l.Close())
	check(os.WriteFile(filepath.Join(dir, "group-1.db"+copySuffix), []byte(secret), 0o600))
	l, err = p.Open(1)
	check(err)
	defer l.Close()

	if found := testenv.Grep(t, dir, secret); len(found) > 0 {
		t.Errorf("after a restart, %v still exists", found)
	}
	if term, err := l.GetUint64([]byte(raftlog.KeyCurrentTerm)); term != 7 {
		t.Errorf("got term %d (error %v), want 7", term, err)
	}
	for index := uint64(2); index <= last; index++ {
		check(l.GetLog(index, new(raft.Log)))
	}
}
