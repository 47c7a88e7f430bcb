package storage

import (
	"errors"
	"fmt"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/storagetest"
)

// flushedState creates a state database whose memtable was flushed several times. Shard 1 has rows 0 to n-1, each committed together with
// the number of rows so far as its applied index. Shard 2 was deleted at the end.
func flushedState(t *testing.T, disk vfs.FS) (rows int) {
	t.Helper()
	e, err := Open(Options{FS: disk, Dir: "state"})
	if err != nil {
		t.Fatal(err)
	}

	set(t, e.Shard(2), "gone", "x")
	for rows < 160 {
		set(t, e.Shard(1), fmt.Sprintf("row %04d", rows), "x", "applied", fmt.Sprint(rows+1))
		if rows++; rows%40 == 0 && rows < 160 {
			if err := e.db.Flush(); err != nil {
				t.Fatal(err)
			}
		}
	}

	if err := e.Shard(2).Destroy(); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(e.Sync(), e.Close()); err != nil {
		t.Fatal(err)
	}
	return rows
}

// Without the checksum that package manifest keeps (the seal), Pebble mistakes a truncated or damaged manifest for a torn
// write. It would open the database with some rows missing, although the applied index says that they were written.
func TestADamagedManifestIsRejectedOrLosesNothing(t *testing.T) {
	disk := vfs.NewMem()
	rows := flushedState(t, disk)
	storagetest.CorruptManifests(t, disk, "state", 1, func(fs vfs.FS) (rejected, lost error) {
		e, err := Open(Options{FS: fs, Dir: "state"})
		if err != nil {
			return err, nil
		}
		defer e.Close()

		view := e.Shard(1).View()
		other := e.Shard(2).View()
		defer view.Close()
		defer other.Close()

		if back := content(t, other); len(back) > 0 {
			return nil, errors.New("a deleted shard is back")
		}

		all := content(t, view)
		if got, applied := len(all)-1, all["applied"]; got != rows || applied != fmt.Sprint(rows) {
			return nil, fmt.Errorf("%d rows of %d, applied %s", got, rows, applied)
		}
		return nil, nil
	})
}
