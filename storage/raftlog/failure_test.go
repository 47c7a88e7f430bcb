package raftlog_test

import (
	"errors"
	"fmt"
	"sync"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/raftlog"
	"github.com/holdfastdb/holdfast/storage/storagetest"
)

// After a disk error it is unknown what is on disk. The process exits, and everything acknowledged is still there.
func TestAFailingDiskExitsTheProcessBeforeAnythingIsLost(t *testing.T) {
	storagetest.TestFailures(t, storagetest.Writes, workloadWithTerms(2))
}

func TestReadErrorsAreReported(t *testing.T) {
	storagetest.TestFailures(t, storagetest.Reads, workloadWithTerms(1))
}

// If deleting entries fails half-way, the log must not look empty.
func TestAReadErrorInDeleteRangeKeepsFirstAndLastIndex(t *testing.T) {
	disk := vfs.NewMem()
	s, l := opened(t, disk)
	for i := range uint64(20) {
		if err := l.StoreLog(&raft.Log{Index: 1 + i, Term: 1, Data: make([]byte, 4<<10)}); err != nil {
			t.Fatal(err)
		}
	}

	if err := errors.Join(l.Close(), s.Close()); err != nil {
		t.Fatal(err)
	}

	faults := &errorfs.Toggle{Injector: errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpFileReadAt {
			return syscall.EIO
		}
		return nil
	})}

	s, l = opened(t, errorfs.Wrap(disk, faults))
	defer s.Close()

	faults.On()
	err := l.DeleteRange(1, 1)
	if err == nil {
		err = l.DeleteRange(2, 10)
	}

	faults.Off()
	first, err1 := l.FirstIndex()

	last, err2 := l.LastIndex()
	if !errors.Is(err, syscall.EIO) || errors.Join(err1, err2) != nil || first == 0 || first > 2 || last != 20 {
		t.Errorf("DeleteRange returned %v, and the log is [%d, %d]; want an I/O error and a log that ends at 20", err, first, last)
	}
}

func opened(t *testing.T, disk vfs.FS) (*raftlog.Store, raftlog.Log) {
	t.Helper()
	s, err := raftlog.Open(raftlog.Options{FS: disk, Dir: "log", LogBytes: 16 << 10, CacheBytes: 1, OnFatal: func(error) {}})
	if err != nil {
		t.Fatal(err)
	}

	l, err := s.Open(1)
	if err != nil {
		t.Fatal(err)
	}
	return s, l
}

// If the log's files cannot be listed, the log cannot be checked for corruption.
func TestALogWhoseFilesCannotBeListedIsNotOpened(t *testing.T) {
	s, err := raftlog.Open(raftlog.Options{FS: storagetest.NewDisk(1, errorfs.OpList), Dir: "log", OnFatal: func(err error) { t.Error(err) }})
	if err == nil {
		err = s.Close()
	}
	if !errors.Is(err, syscall.EIO) {
		t.Errorf("Open returned %v, want an I/O error", err)
	}
}

// workload simulates a node with three Raft groups, of which the first defers its syncs. It exercises shared syncs, memtable
// flushes, write-ahead logs made from spare and recycled files, and a restart.
type workload struct {
	t      *testing.T
	terms  uint64 // number of Raft terms to run before the restart
	groups []*storagetest.History
}

func workloadWithTerms(terms uint64) func(*testing.T) storagetest.Workload {
	return func(t *testing.T) storagetest.Workload {
		return &workload{t, terms, []*storagetest.History{storagetest.NewHistory(), storagetest.NewHistory(), storagetest.NewHistory()}}
	}
}

func (l *workload) Run(disk vfs.FS, fatal func(error)) error {
	if err := l.run(disk, fatal, 1, l.terms); err != nil {
		return err
	}
	return l.run(disk, fatal, l.terms+1, l.terms+1)
}

func (l *workload) run(disk vfs.FS, fatal func(error), from, to uint64) error {
	s, err := raftlog.Open(raftlog.Options{FS: disk, Dir: "log", LogBytes: 16 << 10, OnFatal: fatal})
	if err != nil {
		return err
	}

	errs := make([]error, len(l.groups))
	var all sync.WaitGroup
	for i, h := range l.groups {
		all.Go(func() { errs[i] = l.runGroup(s, uint32(i), h, from, to) })
	}
	all.Wait()
	return errors.Join(append(errs, s.Close())...)
}

// runGroup runs a group through several terms, until the first error.
func (l *workload) runGroup(s *raftlog.Store, group uint32, h *storagetest.History, from, to uint64) error {
	log, err := s.Open(group)
	if err != nil {
		return err
	}

	content, err := contentOf(log)
	if err != nil {
		return err
	}

	if err := h.Check(content, h.Acknowledged()); err != nil {
		l.t.Errorf("group %d, after opening the log: %v", group, err)
	}

	var durable raftlog.Durability
	if group == 0 {
		durable = log.DeferSyncs()
	}

	for term := from; term <= to; term++ {
		err := vote(log, h, term)
		if err == nil {
			err = trimBothEnds(log, h)
		}
		if err == nil {
			err = store(log, durable, h, term)
		}
		if err != nil {
			return err
		}
	}

	return log.Close()
}

func vote(l raftlog.Log, h *storagetest.History, term uint64) error {
	acknowledge := h.Change(func(c map[string]string) { c["vote"] = fmt.Sprintf("n%d in %d", term, term) })
	if err := errors.Join(l.SetUint64([]byte(raftlog.KeyVoteTerm), term),
		l.Set([]byte(raftlog.KeyVoteCandidate), fmt.Appendf(nil, "n%d", term))); err != nil {
		return err
	}

	acknowledge()
	acknowledge = h.Change(func(c map[string]string) { c["term"] = fmt.Sprint(term) })
	if err := l.SetUint64([]byte("CurrentTerm"), term); err != nil {
		return err
	}

	acknowledge()
	return nil
}

// trimBothEnds deletes an entry at each end of the log. These changes are acknowledged together with the next entry that is
// stored.
func trimBothEnds(l raftlog.Log, h *storagetest.History) error {
	first, err1 := l.FirstIndex()
	last, err2 := l.LastIndex()
	if err := errors.Join(err1, err2); err != nil || last == 0 {
		return err
	}

	h.Change(func(c map[string]string) { delete(c, fmt.Sprint(last)) })
	if err := l.DeleteRange(last, last); err != nil {
		return err
	}

	h.Change(func(c map[string]string) { delete(c, fmt.Sprint(first)) })
	return l.DeleteRange(first, first)
}

func store(l raftlog.Log, durable raftlog.Durability, h *storagetest.History, term uint64) error {
	for range 3 {
		last, err := l.LastIndex()
		if err != nil {
			return err
		}

		entry := commands(term, last+1, last+1)
		entry[0].Data = make([]byte, 2<<10)
		acknowledge := h.Change(func(c map[string]string) { c[fmt.Sprint(last+1)] = describeEntry(entry[0]) })
		if err := l.StoreLogs(entry); err != nil {
			return err
		}

		if durable == nil {
			acknowledge()
			continue
		}

		durable.When(last+1, func(err error) {
			if err == nil {
				acknowledge()
			}
		})
	}

	return nil
}

func (l *workload) Acknowledged() func(crashed vfs.FS) error {
	var acknowledged []int
	for _, h := range l.groups {
		acknowledged = append(acknowledged, h.Acknowledged())
	}

	return func(crashed vfs.FS) (err error) {
		s, err := raftlog.Open(raftlog.Options{FS: crashed, Dir: "log", LogBytes: 64 << 10, OnFatal: func(err error) { panic(err) }})
		if err != nil {
			return err
		}
		defer func() { err = errors.Join(err, s.Close()) }()

		for i, h := range l.groups {
			g, err := s.Open(uint32(i))
			if err != nil {
				return err
			}

			content, err := contentOf(g)
			if err == nil {
				err = h.Check(content, acknowledged[i])
			}
			if err != nil {
				return fmt.Errorf("group %d: %w", i, err)
			}
		}

		return nil
	}
}

// contentOf returns the content of a log: its vote, its term, and its entries by index.
func contentOf(l raftlog.Log) (map[string]string, error) {
	content := make(map[string]string)
	first, err1 := l.FirstIndex()
	last, err2 := l.LastIndex()
	term, err3 := l.GetUint64([]byte("CurrentTerm"))
	voted, err4 := l.GetUint64([]byte(raftlog.KeyVoteTerm))

	candidate, err5 := l.Get([]byte(raftlog.KeyVoteCandidate))
	if err := errors.Join(err1, err2, err3, err4); err != nil {
		return nil, err
	}

	switch {
	case err5 == nil:
		content["vote"] = fmt.Sprintf("%s in %d", candidate, voted)
	case !errors.Is(err5, raftlog.ErrKeyNotFound):
		return nil, err5
	}

	if term > 0 {
		content["term"] = fmt.Sprint(term)
	}

	for i := first; i > 0 && i <= last; i++ {
		var entry raft.Log
		if err := l.GetLog(i, &entry); err != nil {
			return nil, err
		}
		content[fmt.Sprint(i)] = describeEntry(&entry)
	}
	return content, nil
}

func describeEntry(l *raft.Log) string {
	return fmt.Sprintf("%d bytes of term %d", len(l.Data), l.Term)
}
