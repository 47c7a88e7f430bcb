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

// A shard is sent as a stream of sorted tables:
//
//	"HFS1", group (4 bytes), number of tables (4), then for each: length (8), CRC-32C (4), content
//
// All numbers are little-endian. The length of the stream is known before its first byte, because Raft needs it in
// advance.
const (
	streamMagic       = "HFS1"
	streamHeaderBytes = 12
	tableHeaderBytes  = 12
	// tableBytes is roughly how large a table gets before the next one begins.
	tableBytes = 32 << 20
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

var spoolNumber atomic.Uint64 // numbers spool directories; never repeats within a process

func (e *Engine) newSpool(kind string, group uint32) (string, error) {
	name := kind + "-" + strconv.Itoa(int(group)) + "-" + strconv.FormatUint(spoolNumber.Add(1), 10)
	dir := e.files.PathJoin(e.spool(), name)
	if err := e.files.MkdirAll(dir, 0o700); err != nil {
		return "", fmt.Errorf("make spool directory: %w", err)
	}
	return dir, nil
}

// Export is a shard's content at one moment, as a stream that can be read once. Close deletes its temporary files.
type Export struct {
	io.Reader
	// Size is the length of the stream in bytes.
	Size int64

	sources []io.Closer
	fs      vfs.FS
	dir     string
}

// Export returns the shard's current content as a stream, from temporary files if they fit. It also calls read with
// exactly this content, so that the caller can read the log position that belongs to it. One export is built at a time;
// ctx ends the wait for others.
func (s *Shard) Export(ctx context.Context, read func(kv.Reader) error) (_ *Export, err error) {
	select {
	case s.e.exports <- struct{}{}:
		defer func() { <-s.e.exports }()
	case <-ctx.Done():
		return nil, fmt.Errorf("wait to export group %d: %w", s.group, ctx.Err())
	}

	x := &Export{fs: s.e.files}
	if x.dir, err = s.e.newSpool("out", s.group); err != nil {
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
	if !s.e.fits(2 * size) { // the size is only an estimate
		return x, s.exportDirect(ctx, v, x)
	}

	tables, err := s.writeTables(ctx, v, x.dir)
	if err != nil {
		return nil, err
	}
	return x, x.open(s.group, tables)
}

// settledView returns a view in which the shard's prefix has exactly its rows.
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

// writeTables writes the view as sorted tables of bounded size.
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

			path := s.e.files.PathJoin(dir, strconv.Itoa(len(tables))+".sst")
			f, err := s.e.files.Create(path, vfs.WriteCategoryUnspecified)
			if err != nil {
				return nil, err
			}

			w = sstable.NewWriter(objstorageprovider.NewFileWritable(f), sstable.WriterOptions{TableFormat: s.e.db.TableFormat()})
			tables = append(tables, path)
		}

		value, err := it.ValueAndErr()
		if s.e.stopIfDamaged(err) == nil {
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

// open builds the stream from the tables.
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

// Install receives a stream made by Export and replaces the shard's content with it. The old content stays in place
// until Apply.
type Install struct {
	s      *Shard
	dir    string
	file   vfs.File
	tables []string
	bytes  uint64 // received so far
}

// NewInstall starts to receive a stream.
func (s *Shard) NewInstall() (*Install, error) {
	dir, err := s.e.newSpool("in", s.group)
	if err != nil {
		return nil, err
	}

	f, err := s.e.files.Create(s.e.files.PathJoin(dir, "stream"), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, fmt.Errorf("receive group %d: %w", s.group, err)
	}
	return &Install{s: s, dir: dir, file: f}, nil
}

// Write receives the next bytes of the stream. It copies them because a vfs.File may modify its argument, which an
// io.Writer must not do.
func (in *Install) Write(b []byte) (int, error) {
	const checkEvery = 1 << 20
	before := in.bytes
	in.bytes += uint64(len(b))
	if before/checkEvery != in.bytes/checkEvery && !in.s.e.fits(in.bytes) { // Finish makes a second copy
		return 0, fmt.Errorf("receive group %d: %w", in.s.group, ErrNoSpace)
	}
	return in.file.Write(bytes.Clone(b))
}

// Finish checks that the stream is complete and intact. If not, the error wraps ErrCorrupt.
func (in *Install) Finish() error {
	if in.file == nil {
		return nil
	}

	fs := in.s.e.files
	err := errors.Join(in.file.Sync(), in.file.Close())
	in.file = nil
	if err != nil {
		return fmt.Errorf("receive group %d: %w", in.s.group, err)
	}

	path := fs.PathJoin(in.dir, "stream")
	f, err := fs.Open(path)
	if err != nil {
		return fmt.Errorf("receive group %d: %w", in.s.group, err)
	}

	err = in.split(f)
	return errors.Join(err, f.Close(), fs.Remove(path))
}

// split writes each table of the stream to a file.
func (in *Install) split(r io.Reader) error {
	group, tables, err := readStreamHeader(r)
	if err != nil {
		return err
	}
	if group != in.s.group {
		return fmt.Errorf("%w: content of group %d sent for group %d", ErrCorrupt, group, in.s.group)
	}

	fs := in.s.e.files
	for i := range tables {
		path := fs.PathJoin(in.dir, strconv.Itoa(int(i))+".sst")
		f, err := fs.Create(path, vfs.WriteCategoryUnspecified)
		if err != nil {
			return fmt.Errorf("receive group %d: %w", in.s.group, err)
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
		return 0, 0, unread("stream header", err)
	}
	if string(header[:4]) != streamMagic {
		return 0, 0, fmt.Errorf("%w: unknown stream format %q", ErrCorrupt, header[:4])
	}
	return binary.LittleEndian.Uint32(header[4:]), binary.LittleEndian.Uint32(header[8:]), nil
}

// unread returns the error for a part of the stream that was not received. Only a stream that ends early is corrupt: an
// error of the disk says nothing about the stream.
func unread(part string, err error) error {
	if errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF) {
		return fmt.Errorf("%w: %s: %w", ErrCorrupt, part, err)
	}
	return fmt.Errorf("receive %s: %w", part, err)
}

// readTable copies the next table of the stream to w and checks it.
func readTable(r io.Reader, w io.Writer) error {
	var head [tableHeaderBytes]byte
	if _, err := io.ReadFull(r, head[:]); err != nil {
		return unread("table header", err)
	}

	length := binary.LittleEndian.Uint64(head[:])
	if length > 1<<40 {
		return fmt.Errorf("%w: table of %d bytes", ErrCorrupt, length)
	}

	sum := crc32.New(castagnoli)
	if _, err := io.CopyN(io.MultiWriter(sum, w), r, int64(length)); err != nil {
		return unread(fmt.Sprintf("table of %d bytes", length), err)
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
	if err := in.s.finishMove(context.Background()); err != nil {
		return err
	}

	in.s.e.paced.Hurry() // see Destroy
	defer in.s.e.paced.Relax()

	db := in.s.e.db
	var err error

	if len(in.tables) == 0 {
		err = db.Excise(context.Background(), in.s.span())
	} else {
		_, err = db.IngestAndExcise(context.Background(), slices.Clone(in.tables), nil, nil, in.s.span())
	}

	if err != nil {
		return fmt.Errorf("install group %d: %w", in.s.group, err)
	}

	in.s.e.sealManifest()

	// After a crash before this sync, the shard has either the old content or the new one, never a mixture.
	if err := in.s.e.Sync(); err != nil {
		return err
	}

	// The new content is in place, so this is no error of Apply. The next start deletes the files.
	if err := in.Discard(); err != nil {
		in.s.e.opts.Logger.Warn("could not remove the files of an installed state", "group", in.s.group, "error", err)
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
	return errors.Join(err, in.s.e.files.RemoveAll(in.dir))
}
