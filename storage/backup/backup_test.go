package backup

import (
	"bytes"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/storage/storagetest"
)

var update = flag.Bool("update", false, "write the golden backups of a new format")

var rings = map[string]Ring{"plain": nil, "encrypted": storagetest.Ring{1}}

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func want(t *testing.T, what string, got, want error) {
	t.Helper()
	if !errors.Is(got, want) {
		t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

type row struct{ key, value string }

func sample(first, end int) (rows []row) {
	for i := first; i < end; i++ {
		rows = append(rows, row{fmt.Sprintf("\x06%08d", i), strings.Repeat(sha256Hex(fmt.Append(nil, i)), 16)})
	}
	return append(rows, row{"\x07without a value", ""})
}

func manifestAtHour(hour int) Manifest {
	return Manifest{
		Created: time.Date(2026, 1, 1, hour, 0, 0, 0, time.UTC), ClusterID: "c", Version: "v1", Level: 4,
		Shards: []Shard{{}, {ID: 1, Last: 65535, Index: 7, Term: 2, Time: 9}},
	}
}

func begin(t *testing.T, dir string, hour int, ring Ring, rows []row) *Writer {
	t.Helper()
	w, err := Create(t.Context(), dir, manifestAtHour(hour), ring)
	check(t, err)

	for _, r := range rows {
		check(t, w.Add(1, []byte(r.key), []byte(r.value)))
	}
	return w
}

func write(t *testing.T, dir string, hour int, ring Ring, rows []row) (_ *Manifest, written int64) {
	t.Helper()
	w := begin(t, dir, hour, ring, rows)
	m, err := w.Commit(map[uint8]string{6: "links"})
	check(t, errors.Join(err, w.Close()))
	return m, w.BytesWritten()
}

func verify(t *testing.T, dir, id string, ring Ring) error {
	b, err := Open(t.Context(), dir, id, ring)
	if err != nil {
		return err
	}
	return errors.Join(b.Verify(t.Context(), nil), b.Close())
}

func hasRows(t *testing.T, dir, id string, ring Ring, rows []row) {
	t.Helper()
	b, err := Open(t.Context(), dir, id, ring)
	check(t, err)
	defer b.Close()

	var got []row
	for x := range b.types {
		check(t, b.Rows(t.Context(), x, func(key, value []byte) error {
			got = append(got, row{string(key), string(value)})
			return nil
		}))
	}

	if !slices.Equal(got, rows) {
		t.Errorf("%s: the %d rows that were read differ from the %d rows that were written", b.ID, len(got), len(rows))
	}
	if s := b.Shards[1]; s.Last != 65535 || s.Index != 7 || s.Term != 2 || s.Time != 9 || s.Types[0].Name != "links" || b.Level != 4 {
		t.Errorf("got the manifest %+v", b.Manifest)
	}
}

func TestGoldenBackupsStayReadable(t *testing.T) {
	for name, ring := range rings {
		if dir := fmt.Sprintf("testdata/format%d/%s", format, name); *update && Newest(dir) == nil {
			write(t, dir, 0, ring, sample(0, 3))
		}
		for version := 1; version <= format; version++ {
			hasRows(t, fmt.Sprintf("testdata/format%d/%s", version, name), "", ring, sample(0, 3))
		}
	}
}

func TestABackupWritesOnlyWhatHasChanged(t *testing.T) {
	for name, ring := range rings {
		dir := t.TempDir()
		first, full := write(t, dir, 0, ring, sample(1, 5000))
		if _, written := write(t, dir, 1, ring, sample(1, 5000)); written != 0 {
			t.Errorf("%s: wrote %d bytes for the same rows", name, written)
		}

		// With encryption, the boundaries of chunks are random.
		if _, written := write(t, dir, 2, ring, sample(0, 5000)); ring == nil && written > full/4 {
			t.Errorf("wrote %d of %d bytes after a single row was inserted at the start", written, full)
		}

		hasRows(t, dir, first.ID, ring, sample(1, 5000))
		hasRows(t, dir, "", ring, sample(0, 5000))
	}
}

func TestCorruptionIsDetectedAndCorruptChunksAreNotReused(t *testing.T) {
	for name, ring := range rings {
		dir := t.TempDir()
		m, _ := write(t, dir, 0, ring, sample(0, 3))
		chunk := chunkPath(dir, m.Shards[1].Types[0].Chunks[0])
		other, err := os.ReadFile(chunkPath(dir, m.Shards[1].Types[1].Chunks[0]))
		check(t, err)

		for _, path := range []string{manifestPath(dir, m.ID), chunk} {
			good, err := os.ReadFile(path)
			check(t, err)
			flipped := bytes.Clone(good)
			flipped[len(good)/2] ^= 1

			for i, bad := range [][]byte{nil, good[:len(good)-1], flipped, other, append(bytes.Clone(good), 0)} {
				check(t, os.WriteFile(path, bad, 0o600))
				want(t, fmt.Sprint(name, " ", path, ", damage ", i), verify(t, dir, "", ring), ErrCorrupt)
			}
			check(t, os.WriteFile(path, good, 0o600))
		}

		check(t, os.Remove(chunk))
		want(t, "a missing chunk", verify(t, dir, "", ring), ErrCorrupt)
		check(t, os.WriteFile(chunk, other, 0o600))
		write(t, dir, 1, ring, sample(0, 3))
		hasRows(t, dir, "", ring, sample(0, 3))
	}
}

func TestAnEncryptedBackupCannotBeReadOrForgedWithoutItsKey(t *testing.T) {
	dir := t.TempDir()
	ring := storagetest.Ring{1}
	m, _ := write(t, dir, 0, ring, sample(0, 0))
	name := m.Shards[1].Types[0].Chunks[0]

	stored, err := os.ReadFile(chunkPath(dir, name))
	if key := []byte(sample(0, 0)[0].key); err != nil || bytes.Contains(stored, key) || name == sha256Hex(AppendRow(nil, key, nil)) {
		t.Errorf("chunk %s reveals its row: %q, %v", name, stored, err)
	}

	want(t, "no ring", verify(t, dir, "", nil), ErrKey)
	want(t, "another ring", verify(t, dir, "", storagetest.Ring{2}), ErrKey)

	forge := func() error {
		text, err := encodeManifest(m, &codec{})
		check(t, errors.Join(err, os.WriteFile(manifestPath(dir, m.ID), text, 0o600)))
		return verify(t, dir, "", ring)
	}

	m.Shards[1].Types = nil
	want(t, "a changed manifest", forge(), ErrCorrupt)
	m.Encryption = nil
	want(t, "a plain manifest", forge(), ErrKey)
}

func TestAnImpossibleManifestIsNeitherReadNorWritten(t *testing.T) {
	for name, edit := range map[string]func(*Manifest){
		"no shards":        func(m *Manifest) { m.Shards = nil },
		"no catalog":       func(m *Manifest) { m.Shards = m.Shards[1:] },
		"two catalogs":     func(m *Manifest) { m.Shards[1].ID = 0 },
		"no first slot":    func(m *Manifest) { m.Shards[1].First++ },
		"no last slot":     func(m *Manifest) { m.Shards[1].Last-- },
		"a shard twice":    func(m *Manifest) { m.Shards = append(m.Shards, m.Shards[1]) },
		"a type twice":     func(m *Manifest) { m.Shards[1].Types = []Type{{ID: 6}, {ID: 6}} },
		"a huge index":     func(m *Manifest) { m.Shards[1].Index = maxIndex + 1 },
		"terminal escapes": func(m *Manifest) { m.Version = "\x1b[2J" },
	} {
		w := begin(t, t.TempDir(), 0, nil, nil)
		edit(&w.manifest)
		_, err := w.Commit(nil)
		want(t, "write "+name, errors.Join(err, w.Close()), ErrCorrupt)
		text, err := encodeManifest(&w.manifest, w.codec)
		check(t, errors.Join(err, os.WriteFile(manifestPath(w.dir, w.manifest.ID), text, 0o600)))
		want(t, "read "+name, verify(t, w.dir, "", nil), ErrCorrupt)
	}
}

func TestBackupsAfterARotationNeedOnlyTheNewKey(t *testing.T) {
	dir := t.TempDir()
	old, _ := write(t, dir, 0, storagetest.Ring{1}, sample(0, 3))
	write(t, dir, 1, storagetest.Ring{2, 1}, sample(0, 3))
	hasRows(t, dir, "", storagetest.Ring{2}, sample(0, 3))
	hasRows(t, dir, old.ID, storagetest.Ring{2, 1}, sample(0, 3))
}

func TestCreateRejectsAnotherClusterOrAnEarlierTime(t *testing.T) {
	dir := t.TempDir()
	otherCluster := manifestAtHour(6)
	write(t, dir, 5, nil, nil)
	otherCluster.ClusterID = "other"

	for name, m := range map[string]Manifest{"another cluster": otherCluster, "an earlier time": manifestAtHour(4)} {
		_, err := Create(t.Context(), dir, m, nil)
		want(t, name, err, ErrMixed)
	}
}

func TestCommitFailsAfterAFailedAdd(t *testing.T) {
	w := begin(t, t.TempDir(), 0, nil, sample(0, 1))
	defer w.Close()
	added := w.Add(1, []byte("\x01out of order"), nil)
	if _, err := w.Commit(nil); added == nil || err == nil {
		t.Errorf("Add: %v, Commit: %v; want errors", added, err)
	}
}

func TestAnInterruptedBackupLeavesOnlyChunksThatPruneDeletes(t *testing.T) {
	dir := t.TempDir()
	write(t, dir, 0, nil, sample(0, 3))
	w := begin(t, dir, 1, nil, sample(5, 9))
	_, err := Prune(t.Context(), dir, Retention{}, false)
	want(t, "Prune during a backup", err, ErrBusy)

	foreign := filepath.Join(dir, tmpDir, "notes")
	check(t, errors.Join(w.Close(), os.WriteFile(foreign, []byte("x"), 0o600), os.WriteFile(foreign+".partial", []byte("x"), 0o600)))
	b, err := Open(t.Context(), dir, "", nil)
	check(t, err)
	_, err = Prune(t.Context(), dir, Retention{}, false)
	want(t, "Prune during a read", err, ErrBusy)
	check(t, b.Close())

	for _, freed := range []int64{w.BytesWritten() + 1, 0} {
		if p, err := Prune(t.Context(), dir, Retention{}, false); err != nil || p.FreedBytes != freed {
			t.Errorf("got %+v, %v; want %d bytes freed", p, err, freed)
		}
	}

	hasRows(t, dir, "", nil, sample(0, 3))
	check(t, os.Remove(foreign))
}

func TestPruneKeepsTheLastAndTheDailyBackups(t *testing.T) {
	dir := t.TempDir()
	for _, hour := range []int{1, 25, 26, 100, 101, 102} {
		write(t, dir, hour, nil, sample(hour, hour+1))
	}

	ids, _ := IDs(dir)
	prune := func(dryRun bool, wantErr error, left ...string) {
		t.Helper()
		_, err := Prune(t.Context(), dir, Retention{Last: 2, Daily: 2}, dryRun)
		if got, _ := IDs(dir); !errors.Is(err, wantErr) || !slices.Equal(got, left) {
			t.Errorf("got %v, %v; want %v, %v", got, err, left, wantErr)
		}
	}

	check(t, os.WriteFile(manifestPath(dir, "x"), []byte(`{"format":1000}`), 0o600))
	prune(false, ErrTooNew, append(ids, "x")...)
	check(t, os.Remove(manifestPath(dir, "x")))
	prune(true, nil, ids...)
	prune(false, nil, ids[2], ids[4], ids[5])
	hasRows(t, dir, ids[2], nil, sample(26, 27))
}

func TestConcurrentWritersAndPruningLoseNoChunk(t *testing.T) {
	dir := t.TempDir()
	ring := storagetest.Ring{1}
	var all sync.WaitGroup
	for range 3 {
		all.Go(func() {
			for i := range 4 {
				w, err := Create(t.Context(), dir, manifestAtHour(0), ring)
				if err != nil {
					t.Error(err)
					return
				}

				want(t, "Add", errors.Join(w.Add(0, []byte{1, byte(i % 2)}, nil), w.Add(1, []byte{2}, nil)), nil)
				m, err := w.Commit(nil)
				if err == nil {
					err = verify(t, dir, m.ID, ring)
				}

				want(t, "a new backup", errors.Join(err, w.Close()), nil)
				if _, err := Prune(t.Context(), dir, Retention{}, false); err != nil {
					want(t, "Prune", err, ErrBusy)
				}
			}
		})
	}
	all.Wait()
	check(t, verify(t, dir, "", ring))
}

func FuzzDecode(f *testing.F) {
	c, err := newCodec(nil, nil)
	check(f, err)
	rows := AppendRow(nil, []byte("key"), []byte("value"))
	f.Add(rows)
	f.Add(c.encoder.EncodeAll(rows, nil))
	f.Add([]byte(`{"shards":[{},{"id":1,"lastSlot":65535,"types":[{"chunks":["` + sha256Hex(rows) + `","../x"]}]}]}`))

	f.Fuzz(func(t *testing.T, b []byte) {
		if got, err := c.decode(sha256Hex(rows), b); err == nil && !bytes.Equal(got, rows) {
			t.Errorf("a chunk was accepted although its rows do not match its name: %q", got)
		}

		size := 0
		_ = EachRow(b, func(key, value []byte) error { size += len(AppendRow(nil, key, value)); return nil })
		if size > len(b) {
			t.Errorf("%d bytes of rows from %d bytes", size, len(b))
		}

		text, _ := json.Marshal(envelope{Format: format, SHA256: sha256Hex(b), Manifest: b})
		m, _, err := decodeManifest(text)
		if err != nil {
			want(t, "manifest", err, ErrCorrupt)
			return
		}

		for x := range m.types {
			for _, name := range x.Chunks {
				if filepath.Base(chunkPath("d", name)) != name {
					t.Errorf("the path of chunk %q escapes the chunk directory", name)
				}
			}
		}
	})
}
