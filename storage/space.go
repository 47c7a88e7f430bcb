package storage

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"sync"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/objstorage"
	"github.com/cockroachdb/pebble/v2/sstable"

	"github.com/holdfastdb/holdfast/storage/internal/reclaim"
)

// ErrNoSpace is returned, wrapped, when an incoming snapshot would fill the disk.
var ErrNoSpace = errors.New("not enough free disk space")

// Reclaim frees the disk space that deleted keys still occupy.
func (e *Engine) Reclaim(ctx context.Context) error {
	e.lastReclaim.Store(new(time.Now()))
	e.paced.Suspend()
	defer e.paced.Resume()
	return reclaim.CompactTombstones(ctx, e.db)
}

// Purge removes everything that was deleted or overwritten before the call from the files of the database. It rewrites the whole
// database, which stays usable meanwhile. The caller must not close the Engine before Purge returns.
func (e *Engine) Purge(ctx context.Context) error {
	transfers, err := e.files.List(e.spoolDir())
	if err != nil {
		return fmt.Errorf("purge state database: %w", err)
	}

	e.paced.Suspend()
	defer e.paced.Resume()

	if err := e.purger.Run(ctx, e.db); err != nil {
		return fmt.Errorf("purge state database: %w", err)
	}

	// The temporary files of a snapshot contain whatever was live when it was taken.
	for _, name := range transfers {
		if _, err := e.files.Stat(e.files.PathJoin(e.spoolDir(), name)); !errors.Is(err, fs.ErrNotExist) {
			return errors.New("purge state database: a snapshot from before the purge is still being transferred")
		}
	}
	return nil
}

// hasSpaceFor reports whether size more bytes can be written while leaving Options.MinFreeBytes available. It returns true
// if the free space cannot be determined.
func (e *Engine) hasSpaceFor(size uint64) bool {
	u, err := e.files.GetDiskUsage(e.opts.Dir)
	return err != nil || u.AvailBytes >= size+e.opts.MinFreeBytes
}

// memoryTableBytes is roughly the size of a table that is built in memory.
const memoryTableBytes = 8 << 20

// exportDirect sets up x to stream without temporary files, so that a replica can be moved off a full disk. Every table
// is built twice: once here to compute the stream's length, and again when the stream is read.
func (s *Shard) exportDirect(ctx context.Context, v *view, x *Export) error {
	it, err := v.snap.NewIter(&pebble.IterOptions{LowerBound: s.prefix, UpperBound: s.end})
	if err != nil {
		return err
	}

	r := &tableReader{engine: s.engine, it: it, format: s.engine.db.TableFormat()}
	x.sources = append(x.sources, r)

	x.Size = streamHeaderBytes
	tables := 0
	for it.First(); it.Valid(); tables++ {
		if err := errors.Join(ctx.Err(), r.build()); err != nil {
			return err
		}
		x.Size += int64(r.table.Len())
		r.table.Reset()
	}

	if err := it.Error(); err != nil {
		return err
	}

	it.First()
	x.Reader = io.MultiReader(bytes.NewReader(streamHeader(s.group, tables)), r)
	return it.Error()
}

// tableReader generates the tables of a snapshot stream on demand. Its iterator stays valid after the view is closed.
type tableReader struct {
	engine *Engine
	format sstable.TableFormat

	mu    sync.Mutex       // guards the fields below against concurrent Read and Close
	it    *pebble.Iterator // nil after Close
	table bytes.Buffer     // the unread part of the current table, with its header
}

// build encodes the iterator's next rows as one table and appends it, with its header, to r.table.
func (r *tableReader) build() error {
	var file objstorage.MemObj
	w := sstable.NewWriter(&file, sstable.WriterOptions{TableFormat: r.format})
	for size := 0; r.it.Valid() && size < memoryTableBytes; r.it.Next() {
		value, err := r.it.ValueAndErr()
		if r.engine.exitIfCorrupt(err) == nil {
			err = w.Set(r.it.Key(), value)
		}
		if err != nil {
			return errors.Join(err, w.Close())
		}
		size += len(r.it.Key()) + len(value)
	}

	if err := errors.Join(r.it.Error(), w.Close()); err != nil {
		return fmt.Errorf("build a table: %w", err)
	}

	head := binary.LittleEndian.AppendUint64(nil, uint64(len(file.Data())))
	r.table.Write(binary.LittleEndian.AppendUint32(head, crc32.Checksum(file.Data(), castagnoli)))
	r.table.Write(file.Data())
	return nil
}

func (r *tableReader) Read(b []byte) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()

	if r.it == nil {
		return 0, fs.ErrClosed
	}

	if r.table.Len() == 0 && r.it.Valid() {
		if err := r.build(); err != nil {
			return 0, err
		}
	}
	return r.table.Read(b)
}

func (r *tableReader) Close() error {
	r.mu.Lock()
	defer r.mu.Unlock()
	it := r.it
	r.it = nil
	return it.Close()
}
