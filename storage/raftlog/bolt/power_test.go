package bolt

import (
	"bytes"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"testing"

	"github.com/hashicorp/raft"
	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

const sector = 512

// contentOf describes everything that Raft can read from a log.
func contentOf(t *rapid.T, l raftlog.Log) string {
	first, _ := l.FirstIndex()
	last, _ := l.LastIndex()
	term, err := l.GetUint64([]byte(raftlog.KeyVoteTerm))
	candidate, _ := l.Get([]byte(raftlog.KeyVoteCandidate))

	text := fmt.Sprintf("vote %d for %s;", term, candidate)
	for index := max(first, 1); index <= last && err == nil; index++ {
		var e raft.Log
		err = l.GetLog(index, &e)
		text += fmt.Sprintf(" %d:%d:%d", e.Index, e.Term, len(e.Data))
	}

	if err != nil {
		t.Fatal(err)
	}
	return text
}

// torn returns the file content that a power cut during a transaction could leave, given the content before and after it.
// BoltDB syncs the data pages before it writes a meta page, so either the data pages or the meta page may be partly written.
func torn(t *rapid.T, before, after []byte) []byte {
	file := append(slices.Clone(before), make([]byte, len(after)-len(before))...)
	metaEnd, dataSynced := 2*os.Getpagesize(), rapid.Bool().Draw(t, "data synced")
	for at := 0; at < len(after); at += sector {
		isMeta := at < metaEnd
		written := after[at : at+sector]
		switch {
		case bytes.Equal(file[at:at+sector], written), isMeta && !dataSynced:
		case !isMeta && dataSynced, rapid.Bool().Draw(t, "sector arrived"):
			copy(file[at:], written)
		}
	}
	return file
}

// The cluster simulation cannot cover power cuts for this log, because BoltDB needs real files.
func TestAPowerCutLeavesALogAsItWasBeforeOrAfterAWrite(t *testing.T) {
	rapid.Check(t, func(r *rapid.T) {
		must := func(err error) {
			if err != nil {
				r.Fatal(err)
			}
		}
		open := func(dir string) (raftlog.Log, string) {
			l, err := newProvider(Options{Dir: dir}).Open(0)
			must(err)
			return l, filepath.Join(dir, "group-0.db")
		}
		l, path := open(t.TempDir())
		defer l.Close()
		write := func(term uint64) error {
			first, _ := l.FirstIndex()
			last, _ := l.LastIndex()

			switch rapid.IntRange(0, 4).Draw(r, "write") {
			case 0:
				must(l.SetUint64([]byte(raftlog.KeyVoteTerm), term))
				return l.Set([]byte(raftlog.KeyVoteCandidate), fmt.Append(nil, "n", term))
			case 1:
				return l.DeleteRange(first, (first+last)/2)
			case 2:
				return l.DeleteRange(last, last)
			}

			data := bytes.Repeat([]byte{byte(term)}, rapid.IntRange(0, 20_000).Draw(r, "bytes"))
			return l.StoreLogs([]*raft.Log{{Index: last + 1, Term: term, Data: data}, {Index: last + 2, Term: term}})
		}
		earlier := uint64(rapid.IntRange(0, 6).Draw(r, "earlier writes"))
		for term := range earlier {
			must(write(term + 1))
		}
		before, err := os.ReadFile(path)
		must(err)
		old := contentOf(r, l)
		must(write(earlier + 1))
		after, err := os.ReadFile(path)
		must(err)

		dir := t.TempDir()
		must(os.WriteFile(filepath.Join(dir, "group-0.db"), torn(r, before, after), 0o600))
		survivor, _ := open(dir)
		defer survivor.Close()
		if got, next := contentOf(r, survivor), contentOf(r, l); got != old && got != next {
			r.Fatalf("got %s, want %s or %s", got, old, next)
		}
	})
}
