package blobs

import (
	"context"
	"io"

	machine "github.com/holdfastdb/holdfast/fsm/blobs"
)

// blocksPerRead is the maximum number of blocks in one fetch. It bounds the size of a shard's response.
const blocksPerRead = 8

// ReaderAt reads ranges of a blob, and caches the blocks of its last fetch. It is not safe for concurrent use.
type ReaderAt struct {
	ctx   context.Context
	store *Store
	id    []byte
	size  int64

	start int64  // offset of chunk in the blob
	chunk []byte // result of the last fetch
	err   error
}

// Open returns a ReaderAt for a blob of the given size. ctx applies to all reads.
func (s *Store) Open(ctx context.Context, id []byte, size int64) *ReaderAt {
	return &ReaderAt{ctx: ctx, store: s, id: id, size: size}
}

// Size returns the size of the blob.
func (r *ReaderAt) Size() int64 { return r.size }

// Err returns the last error from the store. Use it when a library that reads through r does not preserve the original error.
func (r *ReaderAt) Err() error { return r.err }

// ReadAt implements io.ReaderAt.
func (r *ReaderAt) ReadAt(p []byte, offset int64) (n int, _ error) {
	for n < len(p) {
		pos := offset + int64(n)
		if pos < 0 || pos >= r.size {
			return n, io.EOF
		}

		if pos < r.start || pos >= r.start+int64(len(r.chunk)) {
			if err := r.fetch(pos, int64(len(p)-n)); err != nil {
				return n, err
			}
		}
		n += copy(p[n:], r.chunk[pos-r.start:])
	}
	return n, nil
}

// fetch replaces the cached chunk with blocks that cover wanted bytes starting at pos, but with at most blocksPerRead blocks.
func (r *ReaderAt) fetch(pos, wanted int64) error {
	start := pos / machine.BlockSize * machine.BlockSize
	if r.size <= blocksPerRead*machine.BlockSize { // fetch a small blob in a single call
		start = 0
		wanted = r.size
	}

	if r.chunk != nil && start == r.start+int64(len(r.chunk)) { // sequential access: read ahead
		wanted = r.size
	}

	blocks := min((pos+wanted-start+machine.BlockSize-1)/machine.BlockSize, blocksPerRead)
	chunk, err := r.store.Read(r.ctx, r.id, start, int(blocks))
	if err != nil {
		r.err = err
		return err
	}

	r.start = start
	r.chunk = chunk
	return nil
}
