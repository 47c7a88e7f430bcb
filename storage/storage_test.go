package storage

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/storage/kv"
)

func open(t testing.TB, fs vfs.FS) *Engine {
	t.Helper()
	e, err := Open(Options{FS: fs, Dir: "state", OnFatal: func(err error) { t.Errorf("fatal: %v", err) }})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = e.Close() })
	return e
}

// set commits pairs of keys and values as one batch. An empty value deletes the key.
func set(t testing.TB, s *Shard, pairs ...string) {
	t.Helper()
	b := s.NewBatch()
	for i := 0; i < len(pairs); i += 2 {
		if pairs[i+1] == "" {
			b.Delete([]byte(pairs[i]))
		} else {
			b.Set([]byte(pairs[i]), []byte(pairs[i+1]))
		}
	}

	if err := commitAndWait(b); err != nil {
		t.Fatal(err)
	}
}

// commitAndWait commits a batch and waits for the commit.
func commitAndWait(b kv.Batch) error {
	next, err := b.Next()
	if err != nil {
		return err
	}
	b.Commit()
	return next.Close()
}

// content returns all keys and values of r as a map.
func content(t testing.TB, r kv.Reader) map[string]string {
	t.Helper()
	return contentBetween(t, r, nil, nil)
}

func contentBetween(t testing.TB, r kv.Reader, lower, upper []byte) map[string]string {
	t.Helper()
	it, err := r.Iter(lower, upper)
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()

	all := map[string]string{}
	last := ""
	for it.Next() {
		key := string(it.Key())
		if len(all) > 0 && key <= last {
			t.Fatalf("key %q after %q", key, last)
		}
		all[key], last = string(it.Value()), key
	}

	if err := it.Err(); err != nil {
		t.Fatal(err)
	}
	return all
}

func contentOf(t testing.TB, s *Shard) map[string]string {
	t.Helper()
	v := s.View()
	defer v.Close()
	return content(t, v)
}

func want(t testing.TB, s *Shard, expected map[string]string) {
	t.Helper()
	if got := contentOf(t, s); !maps.Equal(got, expected) {
		t.Errorf("group %d holds %v, want %v", s.group, got, expected)
	}
}

func TestABatchBehavesLikeAMapOnTopOfTheStoredContent(t *testing.T) {
	e := open(t, vfs.NewMem())
	group := uint32(0)
	rapid.Check(t, func(rt *rapid.T) {
		group++
		s := e.Shard(group)

		model := map[string]string{}
		key := rapid.StringMatching(`[a-c]{0,2}`)
		for range rapid.IntRange(1, 4).Draw(rt, "batches") {
			b := s.NewBatch()
			inBatch := maps.Clone(model)
			for range rapid.IntRange(0, 12).Draw(rt, "ops") {
				k := key.Draw(rt, "key")
				switch rapid.IntRange(0, 4).Draw(rt, "op") {
				case 0:
					v := rapid.StringMatching(`[x-z]{1,3}`).Draw(rt, "value")
					b.Set([]byte(k), []byte(v))
					inBatch[k] = v
				case 1:
					b.Delete([]byte(k))
					delete(inBatch, k)
				case 2:
					got, err := b.Get([]byte(k))
					if v, ok := inBatch[k]; ok != (err == nil) || (ok && v != string(got)) || (!ok && !errors.Is(err, kv.ErrNotFound)) {
						rt.Fatalf("get %q: %q, %v; want %q %v", k, got, err, v, ok)
					}
				case 3:
					upper := key.Draw(rt, "upper")
					part := maps.Clone(inBatch)
					maps.DeleteFunc(part, func(q, _ string) bool { return q < k || q >= upper })
					if got := contentBetween(t, b, []byte(k), []byte(upper)); k <= upper && !maps.Equal(got, part) {
						rt.Fatalf("iterate [%q, %q): %v, want %v", k, upper, got, part)
					}
				case 4:
					next, err := b.Next()
					if err != nil {
						rt.Fatal(err)
					}

					if late := key.Draw(rt, "late key"); rapid.Bool().Draw(rt, "late") {
						b.Set([]byte(late), []byte("late"))
						inBatch[late] = "late"
					}

					if !maps.Equal(content(t, next), inBatch) {
						rt.Fatalf("before the commit, the next batch holds %v, want %v", content(t, next), inBatch)
					}

					b.Commit()
					b, model = next, maps.Clone(inBatch)
				}
			}

			if !maps.Equal(content(t, b), inBatch) {
				rt.Fatalf("batch holds %v, want %v", content(t, b), inBatch)
			}

			if rapid.Bool().Draw(rt, "commit") {
				if err := commitAndWait(b); err != nil {
					rt.Fatal(err)
				}
				model = inBatch
			} else if err := b.Close(); err != nil {
				rt.Fatal(err)
			}
			want(t, s, model)
		}
	})
}

// A state machine executes further commands while the previous batch is still being filled or committed. Those commands must
// see that batch's changes.
func TestABatchReadsUncommittedChangesOfThePreviousBatch(t *testing.T) {
	e := open(t, vfs.NewMem())
	s := e.Shard(1)
	set(t, s, "changed", "old", "deleted", "old", "kept", "old")

	first := s.NewBatch().(*batch)
	first.Set([]byte("changed"), []byte("new"))
	first.Set([]byte("both"), []byte("first"))

	next, err := first.Next()
	if err != nil {
		t.Fatal(err)
	}

	b := next.(*batch)
	b.Set([]byte("both"), []byte("second"))

	expected := map[string]string{"changed": "new", "deleted": "old", "both": "second", "kept": "old"}
	look := func(when string) {
		t.Helper()
		for _, key := range []string{"changed", "deleted", "both", "kept", "never"} {
			got, err := b.Get([]byte(key))
			if v, ok := expected[key]; ok != (err == nil) || string(got) != v || (!ok && !errors.Is(err, kv.ErrNotFound)) {
				t.Errorf("%s: %s is %q, %v; want %q", when, key, got, err, v)
			}
		}

		if got := content(t, b); !maps.Equal(got, expected) {
			t.Errorf("%s: the iterator returns %v, want %v", when, got, expected)
		}
	}

	look("not committed")
	first.Delete([]byte("deleted"))
	delete(expected, "deleted")
	look("changed late")

	// These are the steps of Commit.
	first.committing = true
	look("under way")
	first.err = first.write()
	look("written")
	close(first.committed)

	look("committed")
	if err := commitAndWait(b); err != nil {
		t.Fatal(err)
	}

	want(t, s, expected)
}

func TestAnIteratorDoesNotSeeLaterChanges(t *testing.T) {
	e := open(t, vfs.NewMem())
	first := e.Shard(1).NewBatch()
	first.Set([]byte("a"), []byte("1"))

	b, err := first.Next()
	if err != nil {
		t.Fatal(err)
	}

	b.Set([]byte("c"), []byte("1"))
	it, err := b.Iter(nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()

	first.Set([]byte("b"), []byte("2"))
	b.Set([]byte("c"), []byte("2"))
	b.Set([]byte("d"), []byte("2"))

	seen := ""
	for it.Next() {
		seen += string(it.Key()) + string(it.Value()) + " "
	}

	if err := it.Err(); err != nil || seen != "a1 c1 " {
		t.Errorf("the iterator returned %q, %v, want the content before the changes", seen, err)
	}
}

func TestEachOpenIteratorKeepsItsOwnContent(t *testing.T) {
	b := open(t, vfs.NewMem()).Shard(1).NewBatch()
	const keys = 1000 // a tree with several levels
	var iterators []kv.Iterator
	for round := range byte(4) {
		for i := range keys {
			b.Set(fmt.Append(nil, i), []byte{round})
		}

		it, err := b.Iter(nil, nil)
		if err != nil {
			t.Fatal(err)
		}
		defer it.Close()

		iterators = append(iterators, it)

		// Closing another iterator must not disable copy-on-write for this one.
		other, err := b.Iter(nil, nil)
		if err != nil || other.Close() != nil {
			t.Fatal("cannot open and close an iterator:", err)
		}
	}

	for round, it := range iterators {
		own := 0
		for it.Next() {
			if int(it.Value()[0]) == round {
				own++
			}
		}

		if own != keys {
			t.Errorf("iterator %d saw %d values of its own round, want %d", round, own, keys)
		}
	}
}

// This matters for sweeps of expired rows, which alternate between iterating and writing scattered rows.
func TestAClosedIteratorAddsNoAllocationsToWrites(t *testing.T) {
	b := open(t, vfs.NewMem()).Shard(1).NewBatch()
	for i := range 10_000 {
		b.Set(fmt.Append(nil, i), nil)
	}

	key := []byte("5000")
	write := func() { b.Set(key, nil) }

	iterate := func() {
		if it, err := b.Iter(nil, nil); err != nil || it.Close() != nil {
			t.Fatal("cannot open and close an iterator:", err)
		}
	}

	alone := testing.AllocsPerRun(100, write) + testing.AllocsPerRun(100, iterate)
	alternating := testing.AllocsPerRun(100, func() {
		iterate()
		write()
	})

	const pooled = 2 // tolerated extra allocations: under the race detector, Pebble's pools drop some iterators
	if alternating > alone+pooled {
		t.Errorf("an iterator and a write need %v allocations when they alternate, but %v when measured separately", alternating, alone)
	}
}

func TestBatchesMustBeCommittedInOrder(t *testing.T) {
	e := open(t, vfs.NewMem())
	s := e.Shard(1)
	first := s.NewBatch()
	first.Set([]byte("k"), []byte("v"))

	b, err := first.Next()
	if err != nil {
		t.Fatal(err)
	}

	if _, err := b.Next(); err == nil {
		t.Error("Next succeeded before the previous batch was committed")
	}
	if _, err := first.Next(); err == nil {
		t.Error("Next succeeded twice for one batch")
	}
	if err := errors.Join(b.Wait(), b.Close()); err != nil {
		t.Error(err)
	}

	want(t, s, map[string]string{})
}

// Changes after a failed commit must not be written, because the changes that they build on are missing.
func TestAFailedCommitFailsTheBatchAfterIt(t *testing.T) {
	e := open(t, vfs.NewMem())
	s := e.Shard(1)
	after := func() *batch {
		failed := s.batchAfter(nil)
		failed.committing, failed.err = true, errors.New("the disk is gone")
		close(failed.committed)
		b := s.batchAfter(failed)
		b.Set([]byte("k"), []byte("v"))
		return b
	}

	for name, do := range map[string]func(b *batch) error{
		"get":   func(b *batch) error { _, err := b.Get([]byte("x")); return err },
		"iter":  func(b *batch) error { _, err := b.Iter(nil, nil); return err },
		"next":  func(b *batch) error { _, err := b.Next(); return err },
		"wait":  (*batch).Wait,
		"close": (*batch).Close,
	} {
		if err := do(after()); err == nil || err.Error() != "the disk is gone" {
			t.Errorf("%s: %v", name, err)
		}
	}

	want(t, s, map[string]string{})
}

func TestShardsDoNotSeeEachOther(t *testing.T) {
	e := open(t, vfs.NewMem())
	a := e.Shard(1)
	b := e.Shard(2)
	set(t, a, "k", "a", "\xff\xff\xff\xff", "last")
	set(t, b, "k", "b", "", "")
	want(t, a, map[string]string{"k": "a", "\xff\xff\xff\xff": "last"})

	want(t, b, map[string]string{"k": "b"})
	if err := a.Destroy(); err != nil {
		t.Fatal(err)
	}

	want(t, a, map[string]string{})
	want(t, b, map[string]string{"k": "b"})
}

func TestAViewDoesNotSeeLaterChanges(t *testing.T) {
	e := open(t, vfs.NewMem())
	s := e.Shard(1)
	set(t, s, "k", "1")

	v := s.View()
	defer v.Close()

	set(t, s, "k", "2", "l", "3")
	if got := content(t, v); !maps.Equal(got, map[string]string{"k": "1"}) {
		t.Errorf("view shows %v", got)
	}
}

func TestAPowerCutLeavesAPrefixOfCommitsWithAllSyncedOnes(t *testing.T) {
	for _, survives := range []int{0, 50, 100} {
		for cut := range 12 {
			fs := vfs.NewCrashableMem()
			e := open(t, fs)

			s := e.Shard(1)
			const syncAfter = 6
			for i := range cut {
				set(t, s, fmt.Sprintf("k%02d", i), "v", "count", fmt.Sprint(i+1))
				if i+1 == syncAfter {
					if err := e.Sync(); err != nil {
						t.Fatal(err)
					}
				}
			}

			clone := fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: survives, RNG: testRNG(uint64(cut))})
			again := open(t, clone)
			got := contentOf(t, again.Shard(1))

			n := max(len(got)-1, 0)
			if cut >= syncAfter && n < syncAfter {
				t.Errorf("power cut after %d commits, %d%% of the unsynced data survives: only %d commits are left", cut, survives, n)
			}

			for i := range n {
				if _, ok := got[fmt.Sprintf("k%02d", i)]; !ok || got["count"] != fmt.Sprint(n) {
					t.Fatalf("power cut after %d commits: not a prefix: %v", cut, got)
				}
			}
		}
	}
}

func exportStream(t testing.TB, s *Shard) []byte {
	t.Helper()
	x, err := s.Export(context.Background(), func(kv.Reader) error { return nil })
	if err != nil {
		t.Fatal(err)
	}
	defer x.Close()

	b, err := io.ReadAll(x)
	if err != nil {
		t.Fatal(err)
	}
	if int64(len(b)) != x.Size {
		t.Errorf("the stream has %d bytes, want %d", len(b), x.Size)
	}
	return b
}

func install(t testing.TB, s *Shard, stream []byte) error {
	t.Helper()
	in, err := s.NewInstall()
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := in.Discard(); err != nil {
			t.Error(err)
		}
	}()

	for chunk := range slices.Chunk(stream, 777) {
		if _, err := in.Write(chunk); err != nil {
			t.Fatal(err)
		}
	}

	if err := in.Finish(); err != nil {
		return err
	}
	return in.Apply()
}

func TestInstallReplacesTheWholeShardAndNothingElse(t *testing.T) {
	from := open(t, vfs.NewMem())
	to := open(t, vfs.NewMem())
	model := map[string]string{}
	for i := range 5000 {
		k := fmt.Sprintf("key%05d", i*7%5000)
		v := fmt.Sprint("value", i)
		set(t, from.Shard(3), k, v)
		model[k] = v
	}
	set(t, to.Shard(3), "key00001", "old", "other", "old")
	set(t, to.Shard(2), "k", "2")
	set(t, to.Shard(4), "k", "4")
	if err := install(t, to.Shard(3), exportStream(t, from.Shard(3))); err != nil {
		t.Fatal(err)
	}
	want(t, to.Shard(3), model)
	want(t, to.Shard(2), map[string]string{"k": "2"})
	want(t, to.Shard(4), map[string]string{"k": "4"})
	set(t, to.Shard(3), "key00001", "", "new", "1")
	delete(model, "key00001")
	model["new"] = "1"
	want(t, to.Shard(3), model)

	if err := install(t, to.Shard(3), exportStream(t, from.Shard(9))); !errors.Is(err, ErrCorrupt) {
		t.Errorf("content of another group: error %v, want ErrCorrupt", err)
	}
	if err := install(t, to.Shard(2), exportStream(t, open(t, vfs.NewMem()).Shard(2))); err != nil {
		t.Errorf("empty content: %v", err)
	}
	want(t, to.Shard(2), map[string]string{})
	left, err := to.files.List(to.spoolDir())
	if err != nil || len(left) != 0 {
		t.Errorf("left in the spool: %v, %v", left, err)
	}
}

func TestADamagedStreamIsRejectedAndChangesNothing(t *testing.T) {
	from := open(t, vfs.NewMem())
	to := open(t, vfs.NewMem())

	for i := range 100 {
		set(t, from.Shard(1), fmt.Sprint("k", i), fmt.Sprint(i))
	}

	set(t, to.Shard(1), "k", "old")
	stream := exportStream(t, from.Shard(1))
	for at := range stream {
		if at > 64 && at%13 != 0 && at < len(stream)-16 {
			continue // test every byte near the start and the end, but only every 13th in between
		}

		damaged := bytes.Clone(stream)
		damaged[at] ^= 0x40
		if err := install(t, to.Shard(1), damaged); !errors.Is(err, ErrCorrupt) {
			t.Fatalf("byte %d changed: error %v, want ErrCorrupt", at, err)
		}

		if err := install(t, to.Shard(1), stream[:at]); !errors.Is(err, ErrCorrupt) {
			t.Fatalf("stream truncated to %d bytes: error %v, want ErrCorrupt", at, err)
		}
	}

	if err := install(t, to.Shard(1), append(bytes.Clone(stream), 0)); !errors.Is(err, ErrCorrupt) {
		t.Error("a stream with an extra byte was accepted")
	}

	want(t, to.Shard(1), map[string]string{"k": "old"})
}

func TestAPowerCutDuringInstallLeavesOldOrNew(t *testing.T) {
	source := open(t, vfs.NewMem())
	newContent := map[string]string{}
	for i := range 50 {
		k := fmt.Sprint("new", i)
		newContent[k] = "1"
		set(t, source.Shard(1), k, "1")
	}

	stream := exportStream(t, source.Shard(1))
	fs := vfs.NewCrashableMem()
	e := open(t, fs)

	set(t, e.Shard(1), "old", "1")
	if err := e.Sync(); err != nil {
		t.Fatal(err)
	}

	var clones []*vfs.MemFS
	snap := func() {
		for p := range 3 {
			clones = append(clones, fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: p * 50, RNG: testRNG(uint64(len(clones)))}))
		}
	}

	in, err := e.Shard(1).NewInstall()
	if err != nil {
		t.Fatal(err)
	}

	snap()
	if _, err := in.Write(stream); err != nil {
		t.Fatal(err)
	}

	if err := in.Finish(); err != nil {
		t.Fatal(err)
	}

	snap()
	if err := in.Apply(); err != nil {
		t.Fatal(err)
	}

	applied := len(clones)
	snap()

	for i, clone := range clones {
		got := contentOf(t, open(t, clone).Shard(1))
		isNew := maps.Equal(got, newContent)
		isOld := maps.Equal(got, map[string]string{"old": "1"})
		if i >= applied && !isNew {
			t.Errorf("after Apply the content is %v", got)
		}
		if !isNew && !isOld {
			t.Errorf("the content is neither old nor new: %v", got)
		}
	}
}

func FuzzReadStream(f *testing.F) {
	e := open(f, vfs.NewMem())
	set(f, e.Shard(1), "a", "1", "b", "2")
	f.Add(exportStream(f, e.Shard(1)))
	f.Add([]byte(streamMagic))

	f.Fuzz(func(t *testing.T, b []byte) {
		r := bytes.NewReader(b)
		_, tables, err := readStreamHeader(r)
		if err != nil {
			return
		}

		for range min(tables, 10) {
			if err := readTable(r, io.Discard); err != nil {
				if !errors.Is(err, ErrCorrupt) {
					t.Errorf("the error does not wrap ErrCorrupt: %v", err)
				}
				return
			}
		}
	})
}

// BenchmarkCommit commits the rows of a log entry with 32 rate-limit checks: 34 small rows, some of them more than
// once.
func BenchmarkCommit(b *testing.B) {
	e, err := Open(Options{Dir: b.TempDir()})
	if err != nil {
		b.Fatal(err)
	}
	defer e.Close()

	s := e.Shard(1)
	key := make([]byte, 17)
	value := make([]byte, 16)
	b.ReportAllocs()

	for i := 0; b.Loop(); i++ {
		batch := s.NewBatch()
		for j := range 34 {
			n := (i*34 + j) * 7919 % 10_000
			key[0], key[8], key[9] = 1, byte(n), byte(n>>8)
			if _, err := batch.Get(key); err != nil && !errors.Is(err, kv.ErrNotFound) {
				b.Fatal(err)
			}
			batch.Set(key, value)
		}

		if err := commitAndWait(batch); err != nil {
			b.Fatal(err)
		}
	}
}

func testRNG(seed uint64) *rand.Rand { return rand.New(rand.NewPCG(seed, 1)) }
