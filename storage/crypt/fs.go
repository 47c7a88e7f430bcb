package crypt

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/subtle"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// An encrypted file is a header followed by the content in AES-256-CTR, with the counter starting at 0. With a stream
// cipher, an append never rewrites synced bytes and corruption does not spread, so Pebble's own checksums and torn-write
// handling work unchanged. The content is not authenticated.
//
// The header consists of the magic string, the label of the file's key and the key check value (see derive.go). It is padded
// to a full disk page, so that content writes never touch it, and is synced before any content is written. A crash can
// therefore tear only the header of an empty file, and an invalid header in a non-empty file means corruption.
const (
	magic       = "HFCRYPT1"
	headerUsed  = len(magic) + labelBytes + keyCheckBytes
	headerBytes = 4096
)

// maxWrite bounds the size of a file's encryption buffer. Larger writes are split.
const maxWrite = 256 << 10

var errOverwrite = fmt.Errorf("overwriting an encrypted file would reuse its keystream: %w", errors.ErrUnsupported)

// FS returns a file system that transparently encrypts the files that it stores on disk. Files must be written
// sequentially and cannot be overwritten, but may be renamed and linked. If k is nil, FS returns disk itself.
func (k *Keys) FS(disk vfs.FS) vfs.FS {
	if k == nil {
		return disk
	}
	return &filesystem{disk, k}
}

type filesystem struct {
	vfs.FS
	keys *Keys
}

// Unwrap implements vfs.FS.
func (e *filesystem) Unwrap() vfs.FS { return e.FS }

// newFile returns a file with a fresh key. The caller must set its underlying File.
func (e *filesystem) newFile() (*file, error) {
	label := e.keys.newLabel()
	block, check, err := e.keys.derive(forFile, label)
	if err != nil {
		return nil, err
	}

	header := slices.Concat([]byte(magic), label, check, make([]byte, headerBytes-headerUsed))
	return &file{block: block, header: header, stream: streamAt(block, 0)}, nil
}

// Create implements vfs.FS.
func (e *filesystem) Create(name string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := e.newFile()
	if err != nil {
		return nil, err
	}

	if f.File, err = e.FS.Create(name, category); err != nil {
		return nil, err
	}
	return f, nil
}

// ReuseForWrite implements vfs.FS. The file gets a fresh key, so its old content decrypts to garbage. The header is replaced
// before the rename, so that a crash cannot leave a torn header under the new name. Under the old name a torn header is
// harmless, because that file is never read again.
func (e *filesystem) ReuseForWrite(from, to string, category vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := e.newFile()
	if err != nil {
		return nil, err
	}

	old, err := e.FS.OpenReadWrite(from, category)
	if err != nil {
		return nil, err
	}

	if err := errors.Join(writeHeader(old, f.header), old.Close()); err != nil {
		return nil, err
	}

	// A vfs.File cannot seek, so the first Write skips the header by rewriting the same bytes.
	if f.File, err = e.FS.ReuseForWrite(from, to, category); err != nil {
		return nil, err
	}
	return f, nil
}

func writeHeader(f vfs.File, header []byte) error {
	if _, err := f.Write(slices.Clone(header)); err != nil { // Write may modify its argument
		return err
	}
	return f.SyncData()
}

// OpenReadWrite implements vfs.FS. It always fails.
func (e *filesystem) OpenReadWrite(string, vfs.DiskWriteCategory, ...vfs.OpenOption) (vfs.File, error) {
	return nil, errOverwrite
}

// Open implements vfs.FS.
func (e *filesystem) Open(name string, options ...vfs.OpenOption) (vfs.File, error) {
	f, err := e.FS.Open(name, options...)
	if err != nil {
		return nil, err
	}

	block, err := e.readHeader(f)
	if err != nil {
		return nil, errors.Join(fmt.Errorf("open %s: %w", name, err), f.Close())
	}
	return &file{File: f, block: block, writeErr: errOverwrite}, nil
}

// readHeader returns the cipher of a file, or nil if the file has no content.
func (e *filesystem) readHeader(f vfs.File) (cipher.Block, error) {
	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if info.IsDir() || info.Size() <= headerBytes {
		return nil, nil
	}

	header := make([]byte, headerUsed)
	if _, err := f.ReadAt(header, 0); err != nil {
		return nil, err
	}
	if string(header[:len(magic)]) != magic {
		return nil, fmt.Errorf("%w: the file has no encryption header", ErrCorrupt)
	}

	block, check, err := e.keys.derive(forFile, header[len(magic):][:labelBytes])
	if err != nil {
		return nil, err
	}
	if subtle.ConstantTimeCompare(check, header[headerUsed-keyCheckBytes:]) != 1 {
		return nil, fmt.Errorf("%w: the encryption header is damaged, or the file belongs to another directory", ErrCorrupt)
	}
	return block, nil
}

// Stat implements vfs.FS.
func (e *filesystem) Stat(name string) (vfs.FileInfo, error) { return withoutHeader(e.FS.Stat(name)) }

func withoutHeader(info vfs.FileInfo, err error) (vfs.FileInfo, error) {
	if err != nil {
		return info, err
	}
	if info.IsDir() {
		return info, nil
	}
	return contentInfo{info}, nil
}

// contentInfo reports the size of a file without its header.
type contentInfo struct{ vfs.FileInfo }

// Size implements vfs.FileInfo.
func (i contentInfo) Size() int64 { return max(0, i.FileInfo.Size()-headerBytes) }

// streamAt returns the keystream, positioned at the given content offset.
func streamAt(block cipher.Block, offset int64) cipher.Stream {
	var counter, skipped [aes.BlockSize]byte
	binary.BigEndian.PutUint64(counter[8:], uint64(offset/aes.BlockSize))
	stream := cipher.NewCTR(block, counter[:])
	stream.XORKeyStream(skipped[:], skipped[:offset%aes.BlockSize])
	return stream
}

// file is an open encrypted file. The offsets that its methods take exclude the header.
type file struct {
	vfs.File
	block  cipher.Block // nil if the file was opened for reading and had no content
	offset int64        // position of the next Read

	header   []byte        // nil once it is written
	stream   cipher.Stream // positioned at the next Write
	buffer   []byte
	writeErr error // sticky, because a failed write leaves the keystream ahead of the file
}

// Write implements vfs.File.
func (f *file) Write(b []byte) (written int, _ error) {
	if f.header != nil {
		f.writeErr = writeHeader(f.File, f.header)
		f.header = nil
	}

	for written < len(b) && f.writeErr == nil {
		n := min(len(b)-written, maxWrite)
		f.buffer = slices.Grow(f.buffer[:0], n)[:n]
		f.stream.XORKeyStream(f.buffer, b[written:][:n])
		n, f.writeErr = f.File.Write(f.buffer)
		written += n
	}
	return written, f.writeErr
}

// WriteAt implements vfs.File. It always fails.
func (f *file) WriteAt([]byte, int64) (int, error) { return 0, errOverwrite }

// Read implements vfs.File.
func (f *file) Read(b []byte) (int, error) {
	n, err := f.ReadAt(b, f.offset)
	f.offset += int64(n)
	if n > 0 && errors.Is(err, io.EOF) {
		err = nil
	}
	return n, err
}

// ReadAt implements vfs.File.
func (f *file) ReadAt(b []byte, offset int64) (int, error) {
	switch {
	case offset < 0:
		return 0, errors.New("crypt: negative offset")
	case f.block == nil:
		return 0, io.EOF
	}

	n, err := f.File.ReadAt(b, offset+headerBytes)
	streamAt(f.block, offset).XORKeyStream(b[:n], b[:n])
	return n, err
}

// Stat implements vfs.File.
func (f *file) Stat() (vfs.FileInfo, error) { return withoutHeader(f.File.Stat()) }

// Preallocate implements vfs.File.
func (f *file) Preallocate(offset, length int64) error {
	return f.File.Preallocate(offset+headerBytes, length)
}

// Prefetch implements vfs.File.
func (f *file) Prefetch(offset, length int64) error {
	return f.File.Prefetch(offset+headerBytes, length)
}

// SyncTo implements vfs.File.
func (f *file) SyncTo(length int64) (bool, error) { return f.File.SyncTo(length + headerBytes) }
