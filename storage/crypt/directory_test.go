package crypt_test

import (
	"bytes"
	"errors"
	"io"
	"math/rand/v2"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/kv"
	"github.com/holdfastdb/holdfast/storage/raftlog"
	"github.com/holdfastdb/holdfast/storage/raftlog/bolt"
	"github.com/holdfastdb/holdfast/storage/storagetest"
)

type ring = storagetest.Ring

const canary = "planted-Zk3vQ8sLw2"

func must[T any](v T, err error) T {
	check(err)
	return v
}

func check(errs ...error) {
	if err := errors.Join(errs...); err != nil {
		panic(err)
	}
}

func open(t *testing.T, disk vfs.FS, r ring) (*crypt.Keys, error) {
	return crypt.Open(t.Context(), crypt.Options{FS: disk, Dir: "/", Ring: r, Names: []string{"secret", "db"}})
}

func write(disk vfs.FS, path, content string) {
	f := must(disk.Create(path, ""))
	dir := must(disk.OpenDir(disk.PathDir(path)))
	must(f.Write([]byte(content)))
	check(f.Sync(), f.Close(), dir.Sync(), dir.Close())
}

func read(disk vfs.FS, path string) string {
	f := must(disk.Open(path))
	defer f.Close()
	return string(must(io.ReadAll(f)))
}

// leaks returns the files under dir that contain the canary.
func leaks(disk vfs.FS, dir string) (found []string) {
	for _, name := range must(disk.List(dir)) {
		if path := disk.PathJoin(dir, name); must(disk.Stat(path)).IsDir() {
			found = append(found, leaks(disk, path)...)
		} else if strings.Contains(read(disk, path), canary) {
			found = append(found, path)
		}
	}
	return found
}

func TestConversionAndRotationSurviveAPowerCutAtEveryStep(t *testing.T) {
	mem := vfs.NewCrashableMem()
	rng := rand.New(rand.NewPCG(1, 2))
	check(mem.MkdirAll("/db/spool", 0o700))

	files := map[string]string{"/secret": canary, "/db/1.log": strings.Repeat(canary, 700), "/db/marker": "", "/db/spool/a": canary}
	for path, content := range files {
		write(mem, path, content)
	}

	var crashedDisks []vfs.FS
	disk := errorfs.Wrap(mem, errorfs.InjectorFunc(func(errorfs.Op) error {
		for _, percent := range []int{0, 50, 100} {
			crashedDisks = append(crashedDisks, mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: percent, RNG: rng}))
		}
		return nil
	}))

	check(must(open(t, disk, ring{1})).Rotate(ring{2, 1}))
	for i, crashed := range append(crashedDisks, mem) {
		keys := must(open(t, crashed, ring{2, 1}))
		for path, want := range files {
			if got := read(keys.FS(crashed), path); got != want {
				t.Fatalf("cut %d: %s has %.30q, want %.30q", i, path, got, want)
			}
		}

		if found, names := leaks(crashed, "/"), must(crashed.List("/db")); found != nil || len(names) != 3 {
			t.Fatalf("cut %d: plain files %v, and %v in db; want no plain file and no copy", i, found, names)
		}
	}
}

func TestAfterARotationOnlyTheNewKeyIsNeeded(t *testing.T) {
	disk := vfs.NewCrashableMem()
	keys := must(open(t, disk, ring{1}))
	stolen := must(crypt.Read(disk, "/", ring{1}))

	write(keys.FS(disk), "/old", "old")
	if err := keys.Rotate(ring{2}); !errors.Is(err, crypt.ErrMissingKey) || keys.RingKey() != 1 {
		t.Errorf("a ring without the old key: got %v and key %d, want ErrMissingKey and key 1", err, keys.RingKey())
	}

	check(keys.Rotate(ring{2, 1}))
	write(keys.FS(disk), "/new", "new")

	crashed := disk.CrashClone(vfs.CrashCloneCfg{})
	if _, err := open(t, crashed, ring{1}); !errors.Is(err, crypt.ErrMissingKey) {
		t.Errorf("with the old key: got %v, want ErrMissingKey", err)
	}

	files := must(open(t, crashed, ring{2})).FS(crashed)
	if got := read(files, "/old") + read(files, "/new"); got != "oldnew" {
		t.Errorf("with the new key: got %q, want oldnew", got)
	}

	if _, err := stolen.FS(disk).Open("/new"); err == nil {
		t.Error("a file written after the rotation can be opened with the old data keys")
	}
}

func TestAFailedRotationCanBeRolledBack(t *testing.T) {
	mem := vfs.NewMem()
	faults := &errorfs.Toggle{Injector: errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind == errorfs.OpOpenDir { // after the rename
			return errorfs.ErrInjected
		}
		return nil
	})}

	keys := must(open(t, errorfs.Wrap(mem, faults), ring{1}))
	faults.On()
	if err := keys.Rotate(ring{2, 1}); err == nil {
		t.Fatal("the failure was not reported")
	}

	faults.Off()
	check(keys.Rotate(ring{1}))
	if _, err := crypt.Read(mem, "/", ring{1}); err != nil {
		t.Error(err)
	}
}

func TestADirectoryIsNeverEncryptedTwice(t *testing.T) {
	disk := vfs.NewMem()
	write(must(open(t, disk, ring{1})).FS(disk), "/secret", canary)

	for _, damaged := range []string{"", strings.Replace(read(disk, crypt.KeysFile), "complete", "copying", 1)} {
		write(disk, "/"+crypt.KeysFile, damaged)
		if _, err := open(t, disk, ring{1}); err == nil {
			t.Errorf("opened with the keys file %q", damaged)
		}
	}

	check(disk.Remove(crypt.KeysFile))
	if _, err := open(t, disk, ring{1}); !errors.Is(err, crypt.ErrCorrupt) {
		t.Errorf("without the keys file: got %v, want ErrCorrupt", err)
	}
}

func TestStoredKeysAndValuesStayReadable(t *testing.T) {
	keys := must(crypt.Read(vfs.Default, "testdata", ring{2}))
	value := must(os.ReadFile("testdata/value.golden"))
	if got, err := keys.Decrypt(value, []byte("here")); err != nil || string(got) != canary {
		t.Errorf("got %q, %v; want %q", got, err, canary)
	}

	if _, err := keys.Decrypt(value, []byte("there")); !errors.Is(err, crypt.ErrCorrupt) {
		t.Errorf("with different associated data: got %v, want ErrCorrupt", err)
	}
}

func openLog(disk vfs.FS, keys *crypt.Keys) (*raftlog.Store, error) {
	return raftlog.Open(raftlog.Options{FS: disk, Dir: "/db", Keys: keys, LogBytes: 32 << 10, OnFatal: func(err error) { panic(err) }})
}

func entry(index uint64) *raft.Log {
	return &raft.Log{Index: index, Term: 1, Data: bytes.Repeat([]byte(canary), 250+int(index))}
}

// reuseLocked prevents simulated power cuts during ReuseForWrite, where they can deadlock a vfs.MemFS.
type reuseLocked struct {
	vfs.FS
	mu     sync.Mutex
	reused int
	cut    errorfs.InjectorFunc
}

func (r *reuseLocked) ReuseForWrite(from, to string, category vfs.DiskWriteCategory) (vfs.File, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.reused++
	f, err := r.FS.ReuseForWrite(from, to, category)
	return errorfs.WrapFile(f, r.cut), err // errorfs does not wrap reused files
}

// The power is cut before each sync, and half of the unsynced pages survive.
func TestAcknowledgedEntriesSurvivePowerCuts(t *testing.T) {
	mem := vfs.NewCrashableMem()
	rng := rand.New(rand.NewPCG(1, 2))
	keys := must(open(t, mem, ring{1}))
	var acknowledged uint64

	crashedDisks := make(map[vfs.FS]uint64)
	disk := new(reuseLocked)
	disk.cut = func(op errorfs.Op) error {
		if slices.Contains(storagetest.Writes["sync"], op.Kind) {
			disk.mu.Lock()
			defer disk.mu.Unlock()
			if acknowledged > 0 {
				crashedDisks[mem.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 50, RNG: rng})] = acknowledged
			}
		}
		return nil
	}

	disk.FS = errorfs.Wrap(mem, disk.cut)
	store := must(openLog(disk, keys))

	log := must(store.Open(1))
	for i := uint64(1); i <= 40; i++ {
		check(log.StoreLog(entry(i)), keys.Rotate(ring{1 + uint32(i%2), 1, 2}))
		disk.mu.Lock()
		acknowledged = i
		disk.mu.Unlock()
	}

	check(log.Close(), store.Close())
	if found := leaks(mem, "/"); disk.reused == 0 || found != nil {
		t.Errorf("got %d reused WALs and the plaintext files %v, want at least one reused WAL and no plaintext file", disk.reused, found)
	}

	for crashed, last := range crashedDisks {
		store := must(openLog(crashed, must(open(t, crashed, ring{1, 2}))))
		log := must(store.Open(1))
		for i := uint64(1); i <= last; i++ {
			var got raft.Log
			if err := log.GetLog(i, &got); err != nil || !bytes.Equal(got.Data, entry(i).Data) {
				t.Fatalf("entry %d of %d is lost: %v", i, last, err)
			}
		}
		check(log.Close(), store.Close())
	}
}

func TestADamagedWriteAheadLogIsRejected(t *testing.T) {
	for name, offset := range map[string]int{"header": 0, "content": 4096} {
		disk := vfs.NewMem()
		keys := must(open(t, disk, ring{1}))
		store := must(openLog(disk, keys))
		check(must(store.Open(1)).StoreLog(entry(1)), store.Close())

		b := []byte(read(disk, "/db/000002.log"))
		clear(b[offset:][:512])
		write(disk, "/db/000002.log", string(b))
		if _, err := openLog(disk, keys); !errors.Is(err, crypt.ErrCorrupt) && !errors.Is(err, raftlog.ErrCorrupt) {
			t.Errorf("a sector of zeros in the %s: got %v, want corruption", name, err)
		}
	}
}

// A snapshot is sent from an unencrypted node to an encrypted one, then to a node with different keys, and finally to an
// unencrypted node.
func TestSnapshotsAreEncryptedOnDisk(t *testing.T) {
	var stream []byte
	for _, r := range []ring{nil, {1}, {2}, nil} {
		disk := vfs.NewMem()
		opts := storage.Options{FS: disk, Dir: "/db", MemTableBytes: 64 << 10, CacheBytes: 1 << 20}
		if r != nil {
			opts.Keys = must(open(t, disk, r))
		}

		search := func(when string) {
			if found := leaks(disk, "/db/spool"); (found == nil) != (r != nil) {
				t.Errorf("ring %v, %s: the value is in the files %v", r, when, found)
			}
		}

		engine := must(storage.Open(opts))
		shard := engine.Shard(1)
		if stream == nil {
			b := shard.NewBatch()
			b.Set([]byte("k"), []byte(canary))
			next := must(b.Next())
			b.Commit()
			check(next.Wait(), next.Close())
		} else {
			in := must(shard.NewInstall())
			must(in.Write(stream))
			search("while receiving")
			check(in.Finish())
			search("after receiving")
			check(in.Apply())
		}

		out := must(shard.Export(t.Context(), func(kv.Reader) error { return nil }))
		search("while sending")
		stream = must(io.ReadAll(out))
		check(out.Close(), engine.Close())
	}
}

func TestACopyOfABoltLogKeepsVoteAndEntries(t *testing.T) {
	from := t.TempDir()
	to := t.TempDir()
	keys := must(open(t, vfs.NewMem(), ring{1}))
	log := must(must(bolt.Open(bolt.Options{Dir: from})).Open(3))
	term := []byte("CurrentTerm")
	voted := []byte(raftlog.KeyVoteTerm)
	candidate := []byte(raftlog.KeyVoteCandidate)
	check(log.SetUint64(term, 7), log.SetUint64(voted, 6), log.Set(candidate, []byte("n2")),
		log.StoreLogs([]*raft.Log{entry(1), entry(2), entry(9)}), log.DeleteRange(1, 1), log.Close())

	check(bolt.EncryptCopy(keys, 3, from+"/group-3.db", to+"/group-3.db"))
	if before, after := leaks(vfs.Default, from), leaks(vfs.Default, to); before == nil || after != nil {
		t.Errorf("the value is in %v and %v, want it only in the original", before, after)
	}

	log = must(must(bolt.Open(bolt.Options{Dir: to, Keys: keys})).Open(3))
	defer log.Close()

	if a, b, c := must(log.GetUint64(term)), must(log.GetUint64(voted)), must(log.Get(candidate)); a != 7 || b != 6 || string(c) != "n2" {
		t.Errorf("got term %d and a vote in %d for %s, want 7, 6 and n2", a, b, c)
	}

	for _, i := range []uint64{2, 9} {
		var got raft.Log
		if err := log.GetLog(i, &got); err != nil || !bytes.Equal(got.Data, entry(i).Data) {
			t.Errorf("entry %d differs: %v", i, err)
		}
	}
}
