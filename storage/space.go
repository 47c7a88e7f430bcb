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

// ErrNoSpace is returned, wrapped, for a received stream that would fill the disk.
var ErrNoSpace = errors.New("not enough free disk space")

// Reclaim returns the space of deleted keys to the file system.
func (e *Engine) Reclaim(ctx context.Context) error {
	e.reclaimed.Store(new(time.Now()))
	e.paced.Hurry()
	defer e.paced.Relax()
	return reclaim.Deleted(ctx, e.db)
}

// fits reports whether temporary files of the given size leave Options.KeepFree, or the free space is unknown.
func (e *Engine) fits(size uint64) bool {
	u, err := e.files.GetDiskUsage(e.opts.Dir)
	return err != nil || u.AvailBytes >= size+e.opts.KeepFree
}

// memoryTableBytes is roughly the size of a table that is built in memory.
const memoryTableBytes = 8 << 20

// exportDirect exports without temporary files, so that a shard can move away from a full disk. It builds all tables
// twice, because the length of the stream must be known in advance.
func (s *Shard) exportDirect(ctx context.Context, v *view, x *Export) error {
	it, err := v.snap.NewIter(&pebble.IterOptions{LowerBound: s.prefix, UpperBound: s.end})
	if err != nil {
		return err
	}

	r := &tableReader{e: s.e, it: it, format: s.e.db.TableFormat()}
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

// tableReader builds the tables of a stream while it is read. Its iterator stays valid after the view is closed.
type tableReader struct {
	e      *Engine
	mu     sync.Mutex
	it     *pebble.Iterator // nil after Close
	format sstable.TableFormat
	table  bytes.Buffer // the unread part of the current table, with its header
}

func (r *tableReader) build() error {
	var file objstorage.MemObj
	w := sstable.NewWriter(&file, sstable.WriterOptions{TableFormat: r.format})
	for size := 0; r.it.Valid() && size < memoryTableBytes; r.it.Next() {
		value, err := r.it.ValueAndErr()
		if r.e.stopIfDamaged(err) == nil {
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
