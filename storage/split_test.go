package storage_test

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// divideByHash assigns each row to the parent, to the child, or to both. The child gets a changed value.
func divideByHash(at uint16, key, value []byte) (bool, []byte, bool) {
	n := crc32.ChecksumIEEE(fmt.Appendf(nil, "%d %s %s", at, key, value)) % 4
	return n != 0, fmt.Appendf(nil, "%s/%d", value, n), n != 1
}

// splitModel applies random operations both to real shards and to a model. The model has one map per shard, and its splits
// complete immediately.
type splitModel struct {
	*testing.T
	*rand.Rand
	fs     *vfs.MemFS
	engine *storage.Engine
	want   []map[string]string // the model, indexed by Raft group ID
}

func (f *splitModel) ok(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *splitModel) open() {
	var err error
	f.engine, err = storage.Open(storage.Options{FS: f.fs, Divide: divideByHash, CacheBytes: 1 << 20, MemTableBytes: 1 << 20})
	f.ok(err)
}

func (f *splitModel) key() string { return fmt.Sprintf("%04d", f.IntN(6000)) }

func (f *splitModel) write(group uint32, n int) {
	b := f.engine.Shard(group).NewBatch()
	for range n {
		if key := f.key(); f.IntN(4) == 0 {
			b.Delete([]byte(key))
			delete(f.want[group], key)
		} else {
			f.want[group][key] = f.key()
			b.Set([]byte(key), []byte(f.want[group][key]))
		}
	}

	f.compare(b, f.want[group])
	next, err := b.Next()
	f.ok(err)
	b.Commit()
	f.ok(next.Close())
}

func (f *splitModel) split(group uint32) {
	key := f.key()
	s := kv.Split{
		Child: uint32(len(f.want)), At: uint16(len(f.want)), Divide: divideByHash, Discard: f.IntN(4) == 0,
		Lower: []kv.Pair{{Key: []byte(key), Value: []byte("lower")}}, Upper: []kv.Pair{{Key: []byte(key), Value: []byte("upper")}},
	}

	child := make(map[string]string)
	for k, v := range f.want[group] {
		stays, inherited, moves := divideByHash(s.At, []byte(k), []byte(v))
		if moves {
			child[k] = string(inherited)
		}
		if !stays {
			delete(f.want[group], k)
		}
	}

	f.want[group][key], child[key] = "lower", "upper"
	if f.want = append(f.want, child); s.Discard {
		clear(child)
		f.write(s.Child, 5000)
	}

	f.ok(f.engine.Shard(group).Split(s))
}

// powerCut simulates a power loss that preserves all writes, but loses the latest unsynced progress of the row moves.
func (f *splitModel) powerCut() {
	f.ok(f.engine.Sync())
	time.Sleep(time.Millisecond)
	synctest.Wait()
	f.fs = f.fs.CrashClone(vfs.CrashCloneCfg{})
	f.ok(f.engine.Close())
	f.open()
}

func (f *splitModel) reinstall(s *storage.Shard) {
	x, err := s.Export(f.Context(), func(kv.Reader) error { return nil })
	f.ok(err)
	in, err := s.NewInstall()
	f.ok(err)
	_, err = io.Copy(in, x)
	f.ok(errors.Join(err, x.Close(), in.Finish(), in.Apply()))
}

func (f *splitModel) compare(r kv.Reader, want map[string]string) {
	f.Helper()
	for range 50 {
		key := f.key()
		if got, err := r.Get([]byte(key)); string(got) != want[key] || errors.Is(err, kv.ErrNotFound) != (want[key] == "") {
			f.Fatalf("key %s: got %q and error %v, want %q", key, got, err, want[key])
		}
	}

	var lower, upper []byte
	keys := slices.Sorted(maps.Keys(want))
	if a, b := f.key(), f.key(); a < b {
		lower = []byte(a)
		upper = []byte(b)
		keys = slices.DeleteFunc(keys, func(k string) bool { return k < a || k >= b })
	}

	it, err := r.Iter(lower, upper)
	f.ok(err)
	defer it.Close()

	for _, key := range keys {
		if !it.Next() || string(it.Key()) != key || string(it.Value()) != want[key] {
			f.Fatalf("the iterator did not return %s=%s next; error %v", key, want[key], it.Err())
		}
	}

	if it.Next() {
		f.Fatalf("got key %s, want the end", it.Key())
	}
}

func (f *splitModel) step(group uint32) {
	s := f.engine.Shard(group)
	switch n := f.IntN(24); n {
	case 0:
		f.reinstall(s)
	case 1:
		f.ok(s.Destroy())
		clear(f.want[group])
		f.write(group, 8000)
	case 2, 3:
		f.powerCut()
	default:
		before := s.View()
		want := maps.Clone(f.want[group])
		defer before.Close()

		switch {
		case n < 8:
			f.split(group)
		case n < 13:
			time.Sleep(time.Millisecond) // one step of each move, concurrent with what follows
		default:
			f.write(group, 300)
		}
		f.compare(before, want)
	}
}

func TestHalvesAreIndependentWhileTheirRowsMove(t *testing.T) {
	for seed := range uint64(6) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { checkHalves(t, seed) })
		})
	}
}

func checkHalves(t *testing.T, seed uint64) {
	f := &splitModel{T: t, Rand: rand.New(rand.NewPCG(seed, 0)), fs: vfs.NewCrashableMem(), want: []map[string]string{{}}}
	f.open()
	defer func() { f.ok(f.engine.Close()) }()

	f.write(0, 12_000)
	f.split(0)
	if !f.engine.Shard(0).SplitInProgress() {
		t.Fatal("Split moved all rows before it returned, want them moved in the background")
	}

	for range 40 {
		f.step(uint32(f.IntN(len(f.want))))
	}

	time.Sleep(time.Minute)
	for group, want := range f.want {
		s := f.engine.Shard(uint32(group))
		if s.SplitInProgress() {
			t.Errorf("the rows of group %d are still being moved", group)
		}
		v := s.View()
		f.compare(v, want)
		f.ok(v.Close())
	}
}
