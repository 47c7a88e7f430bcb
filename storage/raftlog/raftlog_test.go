package raftlog_test

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/raftlog"
	"github.com/holdfastdb/holdfast/storage/raftlog/bolt"
	"github.com/holdfastdb/holdfast/storage/storagetest"
)

func open(t testing.TB, fs vfs.FS, dir string) *raftlog.Store {
	t.Helper()
	s, err := raftlog.Open(raftlog.Options{FS: fs, Dir: dir, CacheBytes: 4096, OnFatal: func(err error) { t.Error(err) }})
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestPebble(t *testing.T) {
	storagetest.TestLog(t, func(t *testing.T) (raftlog.Provider, func() raftlog.Provider) {
		fs := vfs.NewMem()
		return open(t, fs, "log"), func() raftlog.Provider { return open(t, fs, "log") }
	})
}

func TestBolt(t *testing.T) {
	storagetest.TestLog(t, func(t *testing.T) (raftlog.Provider, func() raftlog.Provider) {
		dir := t.TempDir()
		start := func() raftlog.Provider {
			p, err := bolt.Open(bolt.Options{Dir: dir})
			if err != nil {
				t.Fatal(err)
			}
			return p
		}
		return start(), start
	})
}

// After a power cut at any moment, all stored entries and votes survive, and the term of one vote is never paired with the
// candidate of another (hashicorp/raft #661).
func TestRaft661APowerCutLosesNothingThatWasStored(t *testing.T) {
	for seed := range uint64(30) {
		fs := vfs.NewCrashableMem()
		s := open(t, fs, "log")
		l, err := s.Open(1)
		if err != nil {
			t.Fatal(err)
		}

		rng := rand.New(rand.NewPCG(seed, 1))
		stored := uint64(0)
		for term := uint64(1); term <= 10; term++ {
			if err := errors.Join(l.SetUint64([]byte(raftlog.KeyVoteTerm), term),
				l.Set([]byte(raftlog.KeyVoteCandidate), fmt.Appendf(nil, "n%d", term))); err != nil {
				t.Fatal(err)
			}

			for range rng.IntN(5) {
				stored++
				if err := l.StoreLog(&raft.Log{Index: stored, Term: term, Data: []byte("x")}); err != nil {
					t.Fatal(err)
				}
			}

			if rng.IntN(2) == 0 { // set only the term of the next vote, which must have no effect
				if err := l.SetUint64([]byte(raftlog.KeyVoteTerm), term+1); err != nil {
					t.Fatal(err)
				}
			}

			crashed := fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: rng.IntN(101), RNG: rng})
			again := open(t, crashed, "log")
			got, err := again.Open(1)
			if err != nil {
				t.Fatal(err)
			}

			last, _ := got.LastIndex()
			votedTerm, err1 := got.GetUint64([]byte(raftlog.KeyVoteTerm))

			candidate, err2 := got.Get([]byte(raftlog.KeyVoteCandidate))
			if err := errors.Join(err1, err2); err != nil {
				t.Fatal(err)
			}
			if last != stored || votedTerm != term || string(candidate) != fmt.Sprintf("n%d", term) {
				t.Fatalf("seed %d: %d entries and a vote for %s in term %d; want %d and term %d", seed, last, candidate, votedTerm, stored, term)
			}
			if err := again.Close(); err != nil {
				t.Fatal(err)
			}
		}

		if err := s.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// BenchmarkAppend measures how fast a node appends entries to a real disk. All groups store batches of 16 entries of
// 100 bytes at the same time.
func BenchmarkAppend(b *testing.B) {
	stores := map[string]func(b *testing.B) raftlog.Provider{
		"pebble": func(b *testing.B) raftlog.Provider { return open(b, nil, b.TempDir()) },
		"boltdb": func(b *testing.B) raftlog.Provider {
			p, err := bolt.Open(bolt.Options{Dir: b.TempDir()})
			if err != nil {
				b.Fatal(err)
			}
			return p
		},
	}

	for _, name := range []string{"pebble", "boltdb"} {
		for _, groups := range []int{1, 8, 32} {
			b.Run(fmt.Sprintf("%s/groups=%d", name, groups), func(b *testing.B) {
				p := stores[name](b)
				logs := make([]raftlog.Log, groups)
				for i := range logs {
					l, err := p.Open(uint32(i))
					if err != nil {
						b.Fatal(err)
					}
					logs[i] = l
				}

				const batch = 16
				data := make([]byte, 100)
				b.ResetTimer()

				var all sync.WaitGroup
				for g, l := range logs {
					all.Go(func() {
						index := uint64(0)
						for range b.N/groups + 1 {
							entries := make([]*raft.Log, batch)
							for i := range entries {
								index++
								entries[i] = &raft.Log{Index: index, Term: 1, Data: data}
							}

							if err := l.StoreLogs(entries); err != nil {
								b.Errorf("group %d: %v", g, err)
								return
							}
						}
					})
				}
				all.Wait()

				b.ReportMetric(float64(b.N*batch)/b.Elapsed().Seconds(), "entries/s")
				for _, l := range logs {
					if err := l.Close(); err != nil {
						b.Fatal(err)
					}
				}

				if err := p.Close(); err != nil {
					b.Fatal(err)
				}
			})
		}
	}
}
