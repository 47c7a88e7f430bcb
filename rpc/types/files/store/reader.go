package store

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync/atomic"

	"github.com/holdfastdb/holdfast/fsm/blobs"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/budget"
)

// maxAhead is the number of blocks that a Reader fetches at a time once it reads in sequence.
const maxAhead = 8

// Reader reads a finished file. It implements io.ReadSeeker.
type Reader struct {
	ctx   context.Context
	store *Store
	file  *state.File

	offset int64
	chunk  []byte // the verified bytes at the offset
	ahead  int    // blocks

	page      *state.Page
	pageStart int64
	err       atomic.Pointer[error]
}

// Open returns a Reader. Its memory counts against the request of ctx until that ends.
func (s *Store) Open(ctx context.Context, f *state.File) (*Reader, error) {
	const copies = 2 // the answer of a query is encoded and decoded
	if err := budget.From(ctx).Reserve(ctx, copies*min(f.Size, maxAhead*blobs.BlockSize)); err != nil {
		return nil, err
	}
	return &Reader{ctx: ctx, store: s, file: f, ahead: 1}, nil
}

// Err returns the error that has ended a Read, other than io.EOF. It may be called concurrently.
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
	r.offset, r.chunk, r.ahead = offset, nil, 1
	return offset, nil
}

// Read implements io.Reader.
func (r *Reader) Read(p []byte) (int, error) {
	if r.offset >= r.file.Size {
		return 0, io.EOF
	}
	if len(r.chunk) == 0 {
		if err := r.fetch(); err != nil {
			r.err.Store(&err)
			return 0, err
		}
	}
	n := copy(p, r.chunk)
	r.chunk, r.offset = r.chunk[n:], r.offset+int64(n)
	r.store.bytes.WithLabelValues("out").Add(float64(n))
	return n, nil
}

func (r *Reader) fetch() error {
	part, within := r.locate()
	if part == nil {
		if err := r.loadPage(); err != nil {
			return err
		}
		part, within = r.locate()
	}
	if part == nil {
		return errGone
	}
	var err error
	r.chunk, err = r.store.blobs.Read(r.ctx, part.Blob, within, r.ahead)
	r.ahead = maxAhead
	return err
}

// locate returns the part with the offset and the position within it, or nil if the current page lacks it.
func (r *Reader) locate() (_ *state.Part, within int64) {
	within = r.offset - r.pageStart
	for _, part := range r.page.GetParts() {
		if within >= 0 && within < part.Size {
			return part, within
		}
		within -= part.Size
	}
	return nil, 0
}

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
