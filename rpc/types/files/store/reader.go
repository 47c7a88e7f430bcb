package store

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync/atomic"

	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/blobs"
)

// Reader reads a finished file. It implements io.ReadSeeker.
type Reader struct {
	ctx      context.Context
	store    *Store
	file     *state.File
	download *blobs.Download
	offset   int64

	page      *state.Page // the most recently loaded list of parts
	pageStart int64       // file offset of the first byte in page
	err       atomic.Pointer[error]
}

// Open returns a Reader, or the error of blobs.Downloads.Open. The caller must call Close.
func (s *Store) Open(ctx context.Context, f *state.File) (*Reader, error) {
	download, err := s.downloads.Open(ctx)
	if err != nil {
		return nil, err
	}
	return &Reader{ctx: ctx, store: s, file: f, download: download}, nil
}

// Close releases the bytes that were read ahead.
func (r *Reader) Close() { r.download.Close() }

// Err returns the error with which a Read failed, other than io.EOF. It is safe to call concurrently with Read.
func (r *Reader) Err() error {
	if err := r.err.Load(); err != nil {
		return *err
	}
	return nil
}

// Seek implements io.Seeker.
func (r *Reader) Seek(offset int64, whence int) (int64, error) {
	switch whence {
	case io.SeekCurrent:
		offset += r.offset
	case io.SeekEnd:
		offset += r.file.Size
	}

	if offset < 0 {
		return 0, errors.New("seek before the start of the file")
	}

	r.offset = offset
	return offset, nil
}

// Read implements io.Reader.
func (r *Reader) Read(p []byte) (int, error) {
	if r.offset >= r.file.Size {
		return 0, io.EOF
	}

	n, err := r.readPart(p)
	if err != nil {
		r.err.Store(&err)
		return 0, err
	}

	r.offset += int64(n)
	r.store.bytes.WithLabelValues("out").Add(float64(n))
	return n, nil
}

// readPart reads from the part that contains the current offset.
func (r *Reader) readPart(p []byte) (int, error) {
	part, partOffset, err := r.currentPart()
	if err != nil {
		return 0, err
	}
	return r.download.Read(p, part.Blob, partOffset)
}

// currentPart returns the part that contains the current offset, and the position within it. It loads the part's page if necessary.
func (r *Reader) currentPart() (_ *state.Part, partOffset int64, _ error) {
	part, partOffset := r.locate()
	if part == nil {
		if err := r.loadPage(); err != nil {
			return nil, 0, err
		}
		part, partOffset = r.locate()
	}

	if part == nil {
		return nil, 0, errGone
	}
	return part, partOffset, nil
}

// locate returns the part that contains the current offset, and the position within it. It returns nil if the part is not in the
// loaded page.
func (r *Reader) locate() (_ *state.Part, partOffset int64) {
	partOffset = r.offset - r.pageStart
	for _, part := range r.page.GetParts() {
		if partOffset >= 0 && partOffset < part.Size {
			return part, partOffset
		}
		partOffset -= part.Size
	}
	return nil, 0
}

// loadPage loads the page of the file's part list that covers the current offset. A file has one segment for each upload that it
// was concatenated from, and each segment has its own pages.
func (r *Reader) loadPage() (err error) {
	var start int64
	for _, segment := range r.file.Segments {
		if r.offset >= start+segment.Size {
			start += segment.Size
			continue
		}

		number, isFirstByte := slices.BinarySearch(segment.Pages, r.offset-start)
		if !isFirstByte {
			number--
		}

		r.pageStart = start + segment.Pages[number]
		r.page, err = Do[state.Page](r.ctx, r.store.node, machine.OpPage, &state.PageRef{File: segment.Upload, Number: uint32(number)})
		return err
	}

	return errGone
}
