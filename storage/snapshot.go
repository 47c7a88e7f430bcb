package storage

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"slices"
	"strconv"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// A Raft snapshot of a shard is a stream of sstables:
//
//	"HFS1", Raft group ID (4 bytes), number of tables (4), then for each table: length (8), CRC-32C (4), content
//
// All numbers are little-endian. The total length is computed before the first byte is sent, because hashicorp/raft
// needs it in advance.
const (
	streamMagic       = "HFS1"
	streamHeaderBytes = 12
	tableHeaderBytes  = 12
	// tableBytes is the target size of an exported table.
	tableBytes = 32 << 20
	// maxTableBytes is a sanity limit on the length in a received table header.
	maxTableBytes = 1 << 40
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var spoolNumber atomic.Uint64 // numbers spool directories; never repeats within a process

// newSpool creates a temporary directory for one export or install.
func (e *Engine) newSpool(kind string, group uint32) (string, error) {
	name := kind + "-" + strconv.Itoa(int(group)) + "-" + strconv.FormatUint(spoolNumber.Add(1), 10)
	dir := e.files.PathJoin(e.spoolDir(), name)
	if err := e.files.MkdirAll(dir, 0o700); err != nil {
		return "", fmt.Errorf("make spool directory: %w", err)
	}
	return dir, nil
}

// Export is a point-in-time snapshot of a shard, as a stream that can be read once. Close deletes its temporary files.
type Export struct {
	io.Reader
	// Size is the length of the stream in bytes.
	Size int64

	sources []io.Closer
	fs      vfs.FS
	dir     string
}

// Export takes a snapshot of the shard. It calls read with a view of exactly the exported content, so that the caller can
// look up the Raft log position that the snapshot corresponds to. The tables are written to temporary files if the disk has
// enough space, and are otherwise generated while the stream is read.
//
// An engine builds one export at a time. Cancelling ctx aborts the export, whether it is being built or still waiting for
// another one. The caller must close the result.
func (s *Shard) Export(ctx context.Context, read func(kv.Reader) error) (_ *Export, err error) {
	select {
	case s.engine.exportSem <- struct{}{}:
		defer func() { <-s.engine.exportSem }()
	case <-ctx.Done():
		return nil, fmt.Errorf("wait to export group %d: %w", s.group, ctx.Err())
	}

	x := &Export{fs: s.engine.files}
	if x.dir, err = s.engine.newSpool("out", s.group); err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			err = errors.Join(fmt.Errorf("export group %d: %w", s.group, err), x.Close())
		}
	}()

	v, err := s.settledView(ctx)
	if err != nil {
		return nil, err
	}
	defer v.Close()

	if err := read(v); err != nil {
		return nil, err
	}

	size, err := s.Size()
	if err != nil {
		return nil, err
	}
	if !s.engine.hasSpaceFor(2 * size) { // allow a margin, because the size is only an estimate
		return x, s.exportDirect(ctx, v, x)
	}

	tables, err := s.writeTables(ctx, v, x.dir)
	if err != nil {
		return nil, err
	}
	return x, x.open(s.group, tables)
}

// settledView returns a view in which all of the shard's rows, and no others, are stored under its prefix. If rows are still
// being moved after a split, it finishes that move first.
func (s *Shard) settledView(ctx context.Context) (*view, error) {
	for {
		v := s.View().(*view)
		if v.move == nil {
			return v, nil
		}
		if err := errors.Join(v.Close(), s.finishMove(ctx)); err != nil {
			return nil, err
		}
	}
}

// writeTables writes the view to dir as sstables of about tableBytes each, and returns their paths in key order.
func (s *Shard) writeTables(ctx context.Context, v *view, dir string) ([]string, error) {
	it, err := v.snap.NewIter(&pebble.IterOptions{LowerBound: s.prefix, UpperBound: s.end})
	if err != nil {
		return nil, err
	}
	defer it.Close()

	var tables []string
	var w *sstable.Writer
	for ok := it.First(); ok; ok = it.Next() {
		if w == nil {
			if err := ctx.Err(); err != nil {
				return nil, err
			}

			path := s.engine.files.PathJoin(dir, strconv.Itoa(len(tables))+".sst")
			f, err := s.engine.files.Create(path, vfs.WriteCategoryUnspecified)
			if err != nil {
				return nil, err
			}

			w = sstable.NewWriter(objstorageprovider.NewFileWritable(f), sstable.WriterOptions{TableFormat: s.engine.db.TableFormat()})
			tables = append(tables, path)
		}

		value, err := it.ValueAndErr()
		if s.engine.exitIfCorrupt(err) == nil {
			err = w.Set(it.Key(), value)
		}
		if err != nil {
			return nil, errors.Join(err, w.Close())
		}

		if w.Raw().EstimatedSize() >= tableBytes {
			if err := w.Close(); err != nil {
				return nil, err
			}
			w = nil
		}
	}

	if w != nil {
		if err := w.Close(); err != nil {
			return nil, err
		}
	}
	return tables, it.Error()
}

func streamHeader(group uint32, tables int) []byte {
	header := append([]byte(streamMagic), make([]byte, streamHeaderBytes-len(streamMagic))...)
	binary.LittleEndian.PutUint32(header[4:], group)
	binary.LittleEndian.PutUint32(header[8:], uint32(tables))
	return header
}

// open sets x.Reader and x.Size. It reads each table once to compute its checksum.
func (x *Export) open(group uint32, tables []string) error {
	parts := []io.Reader{bytes.NewReader(streamHeader(group, len(tables)))}
	x.Size = streamHeaderBytes
	for _, path := range tables {
		f, err := x.fs.Open(path)
		if err != nil {
			return err
		}

		x.sources = append(x.sources, f)
		sum := crc32.New(castagnoli)
		n, err := io.Copy(sum, f)
		if err != nil {
			return err
		}

		head := binary.LittleEndian.AppendUint64(nil, uint64(n))
		head = binary.LittleEndian.AppendUint32(head, sum.Sum32())
		parts = append(parts, bytes.NewReader(head), io.NewSectionReader(f, 0, n))
		x.Size += tableHeaderBytes + n
	}

	x.Reader = io.MultiReader(parts...)
	return nil
}

// Close deletes the temporary files.
func (x *Export) Close() error {
	var errs []error
	for _, f := range x.sources {
		errs = append(errs, f.Close())
	}
	x.sources = nil
	return errors.Join(append(errs, x.fs.RemoveAll(x.dir))...)
}

// Install receives a stream produced by Export and replaces the shard's content with it. Call Write until the stream
// ends, then Finish, then Apply; call Discard to abort. The shard is unchanged until Apply.
type Install struct {
	shard    *Shard
	dir      string
	file     vfs.File // the raw stream; nil after Finish or Discard
	tables   []string // paths of the tables that Finish has extracted
	received uint64   // bytes received so far
}

// NewInstall prepares to receive a snapshot of the shard.
func (s *Shard) NewInstall() (*Install, error) {
	dir, err := s.engine.newSpool("in", s.group)
	if err != nil {
		return nil, err
	}

	f, err := s.engine.files.Create(s.engine.files.PathJoin(dir, "stream"), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, fmt.Errorf("receive group %d: %w", s.group, err)
	}
	return &Install{shard: s, dir: dir, file: f}, nil
}

// Write appends b to the received stream. It returns an error that wraps ErrNoSpace if the disk is too full to finish
// the install.
func (in *Install) Write(b []byte) (int, error) {
	const checkEvery = 1 << 20
	before := in.received
	in.received += uint64(len(b))

	// Finish makes a second copy of the stream, so there must be space for everything received so far.
	checkDue := before/checkEvery != in.received/checkEvery
	if checkDue && !in.shard.engine.hasSpaceFor(in.received) {
		return 0, fmt.Errorf("receive group %d: %w", in.shard.group, ErrNoSpace)
	}

	// A vfs.File may modify its argument, which an io.Writer must not do.
	return in.file.Write(bytes.Clone(b))
}

// Finish extracts the tables from the received stream and verifies their checksums. If the stream is truncated or
// corrupt, the error wraps ErrCorrupt.
func (in *Install) Finish() error {
	if in.file == nil {
		return nil
	}

	fs := in.shard.engine.files
	err := errors.Join(in.file.Sync(), in.file.Close())
	in.file = nil
	if err != nil {
		return fmt.Errorf("receive group %d: %w", in.shard.group, err)
	}

	path := fs.PathJoin(in.dir, "stream")
	f, err := fs.Open(path)
	if err != nil {
		return fmt.Errorf("receive group %d: %w", in.shard.group, err)
	}

	err = in.extractTables(f)
	return errors.Join(err, f.Close(), fs.Remove(path))
}

// extractTables writes each table of the stream to its own synced file.
func (in *Install) extractTables(r io.Reader) error {
	group, tables, err := readStreamHeader(r)
	if err != nil {
		return err
	}
	if group != in.shard.group {
		return fmt.Errorf("%w: content of group %d sent for group %d", ErrCorrupt, group, in.shard.group)
	}

	fs := in.shard.engine.files
	for i := range tables {
		path := fs.PathJoin(in.dir, strconv.Itoa(int(i))+".sst")
		f, err := fs.Create(path, vfs.WriteCategoryUnspecified)
		if err != nil {
			return fmt.Errorf("receive group %d: %w", in.shard.group, err)
		}

		err = readTable(r, f)
		if err == nil {
			err = f.Sync()
		}

		if err = errors.Join(err, f.Close()); err != nil {
			return err
		}
		in.tables = append(in.tables, path)
	}

	if n, _ := io.ReadFull(r, make([]byte, 1)); n != 0 {
		return fmt.Errorf("%w: bytes after the last table", ErrCorrupt)
	}
	return nil
}

func readStreamHeader(r io.Reader) (group, tables uint32, err error) {
	var header [streamHeaderBytes]byte
	if _, err := io.ReadFull(r, header[:]); err != nil {
		return 0, 0, receiveError("stream header", err)
	}
	if string(header[:4]) != streamMagic {
		return 0, 0, fmt.Errorf("%w: unknown stream format %q", ErrCorrupt, header[:4])
	}
	return binary.LittleEndian.Uint32(header[4:]), binary.LittleEndian.Uint32(header[8:]), nil
}

// receiveError wraps an error that occurred while reading part of the stream. Only a premature EOF is reported as
// ErrCorrupt, because a disk error says nothing about the stream itself.
func receiveError(part string, err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: %s: %w", ErrCorrupt, part, err)
	}
	return fmt.Errorf("receive %s: %w", part, err)
}

// readTable copies the next table of the stream to w and verifies its checksum.
func readTable(r io.Reader, w io.Writer) error {
	var head [tableHeaderBytes]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return receiveError("table header", err)
	}

	length := binary.LittleEndian.Uint64(head[:])
	if length > maxTableBytes {
		return fmt.Errorf("%w: table of %d bytes", ErrCorrupt, length)
	}

	sum := crc32.New(castagnoli)
	if _, err := io.CopyN(io.MultiWriter(sum, w), r, int64(length)); err != nil {
		return receiveError(fmt.Sprintf("table of %d bytes", length), err)
	}
	if sum.Sum32() != binary.LittleEndian.Uint32(head[8:]) {
		return fmt.Errorf("%w: table does not match its checksum", ErrCorrupt)
	}
	return nil
}

// Apply replaces the shard's content with the received one, atomically and durably.
func (in *Install) Apply() error {
	if in.file != nil {
		return errors.New("storage: install is not finished")
	}
	if err := in.shard.finishMove(context.Background()); err != nil {
		return err
	}

	in.shard.engine.paced.Suspend() // the ingest or excise may wait for a memtable flush
	defer in.shard.engine.paced.Resume()

	db := in.shard.engine.db
	var err error
	if len(in.tables) == 0 {
		err = db.Excise(context.Background(), in.shard.span())
	} else {
		_, err = db.IngestAndExcise(context.Background(), slices.Clone(in.tables), nil, nil, in.shard.span())
	}
	if err != nil {
		return fmt.Errorf("install group %d: %w", in.shard.group, err)
	}

	in.shard.engine.sealManifest()

	// After a crash before this sync, the shard has either the old content or the new one, never a mixture.
	if err := in.shard.engine.Sync(); err != nil {
		return err
	}

	// The install has succeeded, so a failed cleanup is only logged. The next Open removes the files.
	if err := in.Discard(); err != nil {
		in.shard.engine.opts.Logger.Warn("could not remove the temporary files of an installed snapshot", "group", in.shard.group, "error", err)
	}
	return nil
}

// Discard deletes the received files. It may be called at any time, also after Apply.
func (in *Install) Discard() error {
	var err error
	if in.file != nil {
		err = in.file.Close()
		in.file = nil
	}
	return errors.Join(err, in.shard.engine.files.RemoveAll(in.dir))
}
