package storage

import (
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/kv"
)

type fullDisk struct{ vfs.FS }

func (fullDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	return vfs.DiskUsage{TotalBytes: 1 << 30}, nil
}

// randomShard returns a shard with the given number of rows, each with an incompressible value of 100 kB.
func randomShard(t *testing.T, fs vfs.FS, rows int) *Shard {
	s := open(t, fs).Shard(1)
	random := rand.NewChaCha8([32]byte{})
	value := make([]byte, 100_000)
	for i := range rows {
		_, _ = random.Read(value)
		set(t, s, fmt.Sprint(i), string(value))
	}

	if err := s.Compact(t.Context()); err != nil {
		t.Fatal(err)
	}
	return s
}

func TestAFullDiskAllowsExportButRejectsInstall(t *testing.T) {
	from := randomShard(t, fullDisk{vfs.NewMem()}, 100)
	before := contentOf(t, from)
	x, err := from.Export(t.Context(), func(kv.Reader) error { return nil })
	if err != nil {
		t.Fatal(err)
	}

	if files, err := x.fs.List(x.dir); err != nil || len(files) > 0 {
		t.Errorf("got the temporary files %v and %v, want none", files, err)
	}

	set(t, from, "99", "changed after the export")
	stream, err := io.ReadAll(x)
	if err := errors.Join(err, x.Close()); err != nil || int64(len(stream)) != x.Size {
		t.Fatalf("got %d bytes and %v, want %d", len(stream), err, x.Size)
	}

	to := open(t, vfs.NewMem()).Shard(1)
	if err := install(t, to, stream); err != nil || !maps.Equal(contentOf(t, to), before) {
		t.Errorf("the received content differs; error: %v", err)
	}

	in, err := from.NewInstall()
	if err != nil {
		t.Fatal(err)
	}

	_, err = in.Write(stream)
	if err := errors.Join(err, in.Discard()); !errors.Is(err, ErrNoSpace) {
		t.Errorf("receiving on a full disk: got %v, want ErrNoSpace", err)
	}
}

func TestReclaimFreesTheSpaceOfDeletedRows(t *testing.T) {
	s := randomShard(t, vfs.NewMem(), 40)
	b := s.NewBatch()
	for i := range 30 {
		b.Delete(fmt.Append(nil, i))
	}

	if err := errors.Join(commitAndWait(b), s.engine.Reclaim(t.Context())); err != nil {
		t.Fatal(err)
	}
	if size, err := s.Size(); err != nil || size > 1_100_000 || len(contentOf(t, s)) != 10 {
		t.Errorf("got %d bytes and %v, want 10 rows of 100 kB", size, err)
	}
}
