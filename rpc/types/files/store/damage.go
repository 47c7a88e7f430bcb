package store

import (
	"context"
	"errors"
	"slices"

	blobmachine "github.com/holdfastdb/holdfast/fsm/blobs"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

const (
	// MaxScrubReads is the number of reads in one Scrub. It keeps a request well within its timeout.
	MaxScrubReads = 64
	// scrubBlocks is the maximum number of blocks in one read.
	scrubBlocks = 4
	// scrubConcurrency is the number of reads that a Scrub has in flight.
	scrubConcurrency = 8
)

// CheckStorageClass returns the result of blobs.Store.CheckStorageClass.
func (s *Store) CheckStorageClass(ctx context.Context, class string) error {
	return s.blobs.CheckStorageClass(ctx, class)
}

// Scrub is a batch of reads that looks for missing or corrupt content. Call Add for each file, and then Run.
type Scrub struct {
	store *Store
	full  bool
	reads []scrubRead
}

type scrubRead struct {
	file   *state.File // the file to report, which is the parent if blob belongs to a derived file
	blob   []byte
	offset int64 // in the blob
}

// NewScrub returns an empty batch. Unless full is set, it reads only the last block of each part.
func (s *Store) NewScrub(full bool) *Scrub { return &Scrub{store: s, full: full} }

// IsFull reports whether the batch has MaxScrubReads reads.
func (s *Scrub) IsFull() bool { return len(s.reads) == MaxScrubReads }

// Add plans the reads of a complete file, starting at a position in the concatenation of its content and its derived files. If the batch
// fills up first, Add returns the position at which the next batch must continue, and otherwise 0. The batch must not be full.
func (s *Scrub) Add(ctx context.Context, f *state.File, position int64) (resumeAt int64, _ error) {
	var start int64 // position of the first byte of content
	for i := range 1 + len(f.Derived) {
		content := f
		if i > 0 {
			var err error
			if content, err = s.store.Find(ctx, f.Derived[i-1].Id); err != nil {
				return 0, err
			}
		}

		r := &Reader{ctx: ctx, store: s.store, file: content, offset: max(position-start, 0)}
		for r.offset < content.Size {
			if s.IsFull() {
				return start + r.offset, nil
			}
			if err := s.addRead(f, r); err != nil {
				return 0, err
			}
		}
		start += content.Size
	}
	return 0, nil
}

// addRead plans one read at the offset of r, and advances r past it.
func (s *Scrub) addRead(f *state.File, r *Reader) error {
	part, partOffset, err := r.currentPart()
	if err != nil {
		return err
	}

	read := scrubRead{file: f, blob: part.Blob, offset: part.Size - 1}
	end := part.Size
	if s.full {
		read.offset = partOffset
		end = min(end, (partOffset/blobmachine.BlockSize+scrubBlocks)*blobmachine.BlockSize)
	}

	s.reads = append(s.reads, read)
	r.offset += end - partOffset
	return nil
}

// Run executes the reads, and returns the damaged files in the order in which they were added. An error means that the bucket or a
// shard is unavailable, which is not damage.
func (s *Scrub) Run(ctx context.Context) (damaged []*state.File, _ error) {
	failed, err := calls.Map(ctx, scrubConcurrency, s.reads, func(ctx context.Context, read scrubRead) (bool, error) {
		_, err := s.store.blobs.Read(ctx, read.blob, read.offset, scrubBlocks)
		switch {
		case err == nil:
			return false, nil
		case errors.Is(err, blobs.ErrDamaged):
			return true, nil
		case serve.KindOf(err) == serve.NotFound: // the file was deleted meanwhile
			return false, nil
		}
		return false, err
	})
	if err != nil {
		return nil, err
	}

	for i, read := range s.reads {
		if failed[i] {
			damaged = append(damaged, read.file)
		}
	}
	return slices.Compact(damaged), nil
}
