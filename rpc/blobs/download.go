package blobs

import (
	"cmp"
	"container/list"
	"context"
	"io"
	"net/http"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"

	machine "github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/rpc/budget"
)

const (
	// copyBufferSize is the memory, in bytes, that a download holds while it waits for its client.
	copyBufferSize = 16 << 10
	// fetchCopies is the number of copies of fetched bytes in memory, because a query result is encoded and then decoded.
	fetchCopies = 2
	// minDownloadMemory is in bytes. It is enough for several fetches of the maximum size.
	minDownloadMemory = 8 << 20
)

// Downloads bounds the memory used to send blobs to clients, which may read very slowly. It is safe for concurrent use.
//
// Blobs are fetched in blocks, and holding one block for each of thousands of downloads would take too much memory. Fetched bytes
// therefore go into a shared LRU cache of fixed size. A fast client reads them from there; for a slow client, they may be evicted and
// fetched again.
type Downloads struct {
	store *Store
	// Semaphores that limit the bytes being fetched at one time. There are two, so that clients with an API key never queue behind public
	// clients.
	apiKeyFetches, publicFetches *semaphore.Weighted

	mu       sync.Mutex
	lru      list.List // of *Download, least recently used first
	cached   int64     // total bytes of all cached chunks
	capacity int64     // limit for cached
}

// NewDownloads returns a Downloads for store. memory is the value of --memory in bytes, or 0 for the default. The cache and each of
// the two fetch limits get a sixteenth of it, but at least minDownloadMemory.
func NewDownloads(store *Store, memory int) *Downloads {
	size := max(int64(cmp.Or(memory, 1<<30))/16, minDownloadMemory)
	return &Downloads{store: store, apiKeyFetches: semaphore.NewWeighted(size), publicFetches: semaphore.NewWeighted(size), capacity: size}
}

// Download reads blobs for one request.
type Download struct {
	parent  *Downloads
	ctx     context.Context
	fetches *semaphore.Weighted

	// The remaining fields are guarded by parent.mu. blob, start and end describe the last fetch, and stay valid after chunk is evicted.
	blob       string
	start, end int64
	blocks     int
	chunk      []byte
	cost       int64         // memory retained by chunk, in bytes
	lruElement *list.Element // nil without a chunk
	closed     bool
}

// Open starts a download, and reserves ServeContent's buffer from the memory budget of the request in ctx. It returns budget.ErrFull
// if the budget is exhausted. Otherwise the caller must call Close.
func (ds *Downloads) Open(ctx context.Context) (*Download, error) {
	reservation := budget.FromContext(ctx)
	if err := reservation.Reserve(ctx, copyBufferSize); err != nil {
		return nil, err
	}

	d := &Download{parent: ds, ctx: ctx, fetches: ds.apiKeyFetches}
	if reservation.Account().Public {
		d.fetches = ds.publicFetches
	}
	return d, nil
}

// Close removes the download's chunk from the cache.
func (d *Download) Close() {
	d.parent.mu.Lock()
	defer d.parent.mu.Unlock()
	d.evict()
	d.closed = true
}

// Read copies bytes of a blob to p, starting at offset. It copies at least one byte unless p is empty or there is an error. It
// returns the errors of Store.Read.
func (d *Download) Read(p, blob []byte, offset int64) (int, error) {
	n, blocks := d.readCached(p, blob, offset)
	if blocks == 0 {
		return n, nil
	}

	weight := int64(fetchCopies * blocks * machine.BlockSize)
	if err := d.fetches.Acquire(d.ctx, weight); err != nil {
		return 0, err
	}
	defer d.fetches.Release(weight)

	chunk, err := d.parent.store.Read(d.ctx, blob, offset, blocks)
	if err != nil {
		return 0, err
	}
	d.cache(blob, offset, blocks, chunk)
	return copy(p, chunk), nil
}

// readCached copies to p if the cached chunk contains offset. On a cache miss, it returns the number of blocks to fetch.
func (d *Download) readCached(p, blob []byte, offset int64) (copied, blocks int) {
	d.parent.mu.Lock()
	defer d.parent.mu.Unlock()

	if d.lruElement == nil { // first read, or the last chunk was evicted
		return 0, 1
	}

	isSameBlob := d.blob == string(blob)
	if isSameBlob && offset >= d.start && offset < d.end {
		d.parent.lru.MoveToBack(d.lruElement)
		return copy(p, d.chunk[offset-d.start:]), 0
	}

	// The read-ahead doubles as long as the client keeps up and reads sequentially.
	d.evict()
	if (isSameBlob && offset == d.end) || (!isSameBlob && offset == 0) {
		return 0, min(2*d.blocks, blocksPerRead)
	}
	return 0, 1
}

// cache stores the result of a fetch, and evicts the least recently used chunks if the cache is over capacity.
func (d *Download) cache(blob []byte, offset int64, blocks int, chunk []byte) {
	ds := d.parent
	ds.mu.Lock()
	defer ds.mu.Unlock()

	// For a multi-range request, net/http reads in a goroutine that can outlive the handler.
	if d.closed {
		return
	}

	d.blob = string(blob)
	d.start = offset
	d.end = offset + int64(len(chunk))
	d.blocks = blocks
	d.chunk = chunk
	d.cost = offset%machine.BlockSize + int64(cap(chunk)) // the backing array also holds the bytes before offset in the first block
	d.lruElement = ds.lru.PushBack(d)
	ds.cached += d.cost

	for ds.cached > ds.capacity {
		oldest, _ := ds.lru.Front().Value.(*Download)
		oldest.evict()
	}
}

// evict removes the download's chunk from the cache. The caller holds parent.mu.
func (d *Download) evict() {
	if d.lruElement == nil {
		return
	}

	d.parent.lru.Remove(d.lruElement)
	d.parent.cached -= d.cost
	d.lruElement = nil
	d.chunk = nil
}

// Section returns a reader for a whole blob of the given size in bytes.
func (d *Download) Section(blob []byte, size int64) *io.SectionReader {
	return io.NewSectionReader(wholeBlob{d, blob}, 0, size)
}

type wholeBlob struct {
	download *Download
	id       []byte
}

// ReadAt implements io.ReaderAt. The io.SectionReader around it never reads beyond the end.
func (b wholeBlob) ReadAt(p []byte, offset int64) (int, error) {
	for done := 0; done < len(p); {
		n, err := b.download.Read(p[done:], b.id, offset+int64(done))
		if err != nil {
			return done, err
		}
		done += n
	}
	return len(p), nil
}

// ServeContent is like http.ServeContent, but copies through the smaller buffer that Downloads.Open has reserved.
func ServeContent(w http.ResponseWriter, r *http.Request, modified time.Time, content io.ReadSeeker) {
	http.ServeContent(smallBufferWriter{w}, r, "", modified, content)
}

type smallBufferWriter struct{ http.ResponseWriter }

// ReadFrom implements io.ReaderFrom.
func (w smallBufferWriter) ReadFrom(from io.Reader) (int64, error) {
	to := struct{ io.Writer }{w.ResponseWriter} // hides any ReadFrom, which would ignore the buffer
	return io.CopyBuffer(to, from, make([]byte, copyBufferSize))
}
