package storage

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// blobBytes returns the size of all blob files.
func blobBytes(t *testing.T, fs vfs.FS) (sum int64) {
	t.Helper()
	names, err := fs.List("state")
	if err != nil {
		t.Fatal(err)
	}

	for _, name := range names {
		if info, err := fs.Stat("state/" + name); err == nil && strings.HasSuffix(name, ".blob") {
			sum += info.Size()
		}
	}
	return sum
}

func TestCompactionsDoNotCopyLargeValues(t *testing.T) {
	s := randomShard(t, vfs.NewMem(), 40)
	compacted := func() uint64 {
		total := s.engine.db.Metrics().Total()
		return total.TableBytesCompacted + total.BlobBytesCompacted
	}

	before := compacted()
	for i := range 40 { // forces the compaction to rewrite the tables
		set(t, s, fmt.Sprint(i, "-small"), "x")
	}

	if err := s.Compact(t.Context()); err != nil {
		t.Fatal(err)
	}
	if written := compacted() - before; written == 0 || written > 100_000 {
		t.Errorf("compactions have written %d bytes, want some, but less than one large value", written)
	}
}

// trickle writes values of the given size to keys that are spread over the same range, and flushes after every four.
func trickle(t *testing.T, s *Shard, flushes, size int) {
	t.Helper()
	random := rand.NewChaCha8([32]byte{})
	value := make([]byte, size)
	for flush := range flushes {
		for i := range 4 {
			_, _ = random.Read(value)
			set(t, s, fmt.Sprint(i, "-", flush), string(value))
		}

		if err := s.engine.db.Flush(); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second) // let the compactions run
	}
}

func TestSmallBlobFilesAreMerged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := open(t, vfs.NewMem()).Shard(1)
		trickle(t, s, 40, 5000)
		if files := s.engine.db.Metrics().BlobFiles.LiveCount; files > 8 {
			t.Errorf("40 flushes have left %d blob files, want at most 8", files)
		}

		if rows := len(contentOf(t, s)); rows != 160 {
			t.Errorf("got %d rows, want 160", rows)
		}
	})
}

func TestLargeBlobFilesAreNotMerged(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := open(t, vfs.NewMem()).Shard(1)
		trickle(t, s, 12, 250_000)
		if m := s.engine.db.Metrics(); m.Compact.Count == 0 || m.BlobFiles.LiveCount != 12 {
			t.Errorf("got %d blob files after %d compactions, want one for each of 12 flushes", m.BlobFiles.LiveCount, m.Compact.Count)
		}
	})
}

func TestDeletedLargeValuesAreReclaimedFromPartlyLiveBlobFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		fs := vfs.NewMem()
		s := randomShard(t, fs, 40)
		for i := range 40 {
			if i%8 == 0 {
				set(t, s, fmt.Sprint(i), "")
			}
		}

		before := contentOf(t, s)
		for range 3 { // as a node does while its disk is nearly full
			if err := s.engine.Reclaim(t.Context()); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Minute)
		}

		if size := blobBytes(t, fs); size < 3_500_000 || size > 3_600_000 {
			t.Errorf("blob files have %d bytes, want 35 rows of 100 kB", size)
		}

		want(t, s, before)
	})
}

// Installing a snapshot excises the shard's key range from tables whose blob files also hold other shards' values. Those values must
// survive when the blob files are later rewritten.
func TestLargeValuesSurviveInstallsRewritesAndPowerCuts(t *testing.T) {
	for seed := range uint64(8) {
		synctest.Test(t, func(t *testing.T) {
			rng := rand.New(rand.NewPCG(seed, 0))
			fs := vfs.NewCrashableMem()

			e := open(t, fs)
			models := [3]map[string]string{{}, {}, {}}
			for step := range 150 {
				group := rng.IntN(len(models))
				s := e.Shard(uint32(group))
				var err error

				switch rng.IntN(12) {
				case 0:
					err = s.Compact(t.Context())
				case 1:
					time.Sleep(time.Minute)
					err = e.db.Flush()
				case 2:
					err = reinstall(t, s)
				case 3:
					clear(models[group])
					err = s.Destroy()
				case 4:
					err = e.Sync()
					fs = fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 50, RNG: rng})
					err = errors.Join(err, e.Close())
					e = open(t, fs)
				default:
					for range 4 {
						key := fmt.Sprint(rng.IntN(20))
						value := strings.Repeat(fmt.Sprint(step, "."), 2000*rng.IntN(3))
						set(t, s, key, value)
						models[group][key] = value
					}
					maps.DeleteFunc(models[group], func(_, value string) bool { return value == "" })
				}

				for group, model := range models {
					if err != nil || !maps.Equal(contentOf(t, e.Shard(uint32(group))), model) {
						t.Fatalf("seed %d, step %d: group %d differs from its model; error: %v", seed, step, group, err)
					}
				}
			}
		})
	}
}

// reinstall replaces a shard's content by its own export.
func reinstall(t *testing.T, s *Shard) error {
	x, err := s.Export(t.Context(), func(kv.Reader) error { return nil })
	if err != nil {
		return err
	}
	stream, err := io.ReadAll(x)
	return errors.Join(err, x.Close(), install(t, s, stream))
}

func TestADamagedBlobFileExitsTheProcessAndIsNeverServed(t *testing.T) {
	testenv.Slow(t)
	damages := map[string]func([]byte) []byte{
		"changed":   func(b []byte) []byte { b[len(b)/2] ^= 1; return b },
		"shortened": func(b []byte) []byte { return b[:len(b)/2] },
		"missing":   func([]byte) []byte { return nil },
	}

	reads := map[string]func(*Shard){
		"batch":  func(s *Shard) { _, _ = s.NewBatch().Get([]byte("0")) },
		"view":   func(s *Shard) { _, _ = s.View().Get([]byte("0")) },
		"scan":   func(s *Shard) { _, _ = shardContent(s) },
		"export": func(s *Shard) { _, _ = s.Export(t.Context(), func(kv.Reader) error { return nil }) },
		"merge": func(s *Shard) {
			for i := range 8 {
				set(t, s, fmt.Sprint("-", i), strings.Repeat("x", 5000), fmt.Sprint("0-", i), strings.Repeat("x", 5000)) // around the damaged row
				_ = s.Compact(t.Context())
			}
		},
	}

	for damage, change := range damages {
		for read, do := range reads {
			t.Run(damage+", "+read, func(t *testing.T) {
				fs := vfs.NewMem()
				if err := randomShard(t, fs, 1).engine.Close(); err != nil {
					t.Fatal(err)
				}

				changeBlobs(t, fs, change)
				ended := make(chan error, 1)
				end := func(err error) {
					ended <- err
					select {} // simulates a process exit
				}

				go func() {
					e, err := Open(Options{FS: fs, Dir: "state", OnFatal: end})
					if err == nil {
						do(e.Shard(1))
					}
					ended <- err
				}()

				if err := <-ended; !errors.Is(err, ErrCorrupt) && !errors.Is(err, pebble.ErrCorruption) {
					t.Errorf("the process ended with %v, want a corruption error", err)
				}
			})
		}
	}
}

// changeBlobs replaces the content of all blob files. It removes a file if change returns nil.
func changeBlobs(t *testing.T, fs vfs.FS, change func([]byte) []byte) {
	t.Helper()
	must := func(err error) {
		if err != nil {
			t.Fatal(err)
		}
	}

	names, err := fs.List("state")
	must(err)

	for _, name := range names {
		if !strings.HasSuffix(name, ".blob") {
			continue
		}

		f, err := fs.Open("state/" + name)
		must(err)
		content, err := io.ReadAll(f)

		must(errors.Join(err, f.Close(), fs.Remove("state/"+name)))
		if content = change(content); content != nil {
			f, err = fs.Create("state/"+name, vfs.WriteCategoryUnspecified)
			must(err)
			_, err = f.Write(content)
			must(errors.Join(err, f.Close()))
		}
	}
}
