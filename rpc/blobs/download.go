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
	// copyBuffer is the memory, in bytes, that a download holds while it waits for its client.
	copyBuffer = 16 << 10
	// fetchCopies is how often fetched bytes are in memory, because the result of a query is encoded and decoded.
	fetchCopies = 2
	// minDownloadMemory is in bytes, and has room for several of the largest fetches.
	minDownloadMemory = 8 << 20
)

// Downloads sends blobs to clients that may read them very slowly. It is safe for concurrent use.
//
// Blobs are fetched in blocks, far larger than what thousands of downloads could each hold. So the fetched bytes belong to one
// LRU cache of fixed size. A download whose client reads quickly finds them there, and a slow one may have to fetch them again.
type Downloads struct {
	store *Store
	// These limit the bytes of fetches in progress. Clients with a key never queue behind public ones.
	keyedFetches, publicFetches *semaphore.Weighted

	mu       sync.Mutex
	lru      list.List // of *Download; the first was read longest ago
	cached   int64
	capacity int64
}

// NewDownloads returns the downloads of a store. memory is the value of --memory in bytes, or 0 for the default. The cache and
// each of the two kinds of fetches use up to a sixteenth of it.
func NewDownloads(store *Store, memory int) *Downloads {
	size := max(int64(cmp.Or(memory, 1<<30))/16, minDownloadMemory)
	return &Downloads{store: store, keyedFetches: semaphore.NewWeighted(size), publicFetches: semaphore.NewWeighted(size), capacity: size}
}

// Download reads blobs for one request.
type Download struct {
	all     *Downloads
	ctx     context.Context
	fetches *semaphore.Weighted

	// The remaining fields are guarded by all.mu. blob, start and end describe the last fetch, also after chunk was evicted.
	blob       string
	start, end int64
	blocks     int
	chunk      []byte
	cost       int64         // of chunk, in bytes
	place      *list.Element // nil without a chunk
	closed     bool
}

// Open begins a download, and reserves the buffer of ServeContent from the request of ctx. It returns budget.ErrFull if there is
// no room for that. Otherwise the caller must call Close.
func (all *Downloads) Open(ctx context.Context) (*Download, error) {
	claim := budget.From(ctx)
	if err := claim.Reserve(ctx, copyBuffer); err != nil {
		return nil, err
	}

	d := &Download{all: all, ctx: ctx, fetches: all.keyedFetches}
	if claim.Account().Public {
		d.fetches = all.publicFetches
	}
	return d, nil
}

// Close releases the download's part of the cache.
func (d *Download) Close() {
	d.all.mu.Lock()
	defer d.all.mu.Unlock()
	d.drop()
	d.closed = true
}

// Read copies bytes from an offset within a blob to p. Unless p is empty or there is an error, it copies at least one. It returns
// the errors of Store.Read.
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

	chunk, err := d.all.store.Read(d.ctx, blob, offset, blocks)
	if err != nil {
		return 0, err
	}
	d.keep(blob, offset, blocks, chunk)
	return copy(p, chunk), nil
}

// readCached copies from the cache if that has the offset. Otherwise it returns the number of blocks to fetch.
func (d *Download) readCached(p, blob []byte, offset int64) (copied, blocks int) {
	d.all.mu.Lock()
	defer d.all.mu.Unlock()

	if d.place == nil { // this is the first read, or the client was too slow for the last fetch
		return 0, 1
	}

	isSameBlob := d.blob == string(blob)
	if isSameBlob && offset >= d.start && offset < d.end {
		d.all.lru.MoveToBack(d.place)
		return copy(p, d.chunk[offset-d.start:]), 0
	}

	// The read-ahead grows while the client keeps up and reads in sequence.
	d.drop()
	if (isSameBlob && offset == d.end) || (!isSameBlob && offset == 0) {
		return 0, min(2*d.blocks, blocksPerRead)
	}
	return 0, 1
}

// keep adds the result of a fetch to the cache, and evicts the chunks that were read longest ago.
func (d *Download) keep(blob []byte, offset int64, blocks int, chunk []byte) {
	all := d.all
	all.mu.Lock()
	defer all.mu.Unlock()

	// For a request with several ranges, net/http reads in a goroutine that can outlast the handler.
	if d.closed {
		return
	}

	d.blob = string(blob)
	d.start = offset
	d.end = offset + int64(len(chunk))
	d.blocks = blocks
	d.chunk = chunk
	d.cost = offset%machine.BlockSize + int64(cap(chunk)) // the chunk keeps the start of its first block alive
	d.place = all.lru.PushBack(d)
	all.cached += d.cost

	for all.cached > all.capacity {
		oldest, _ := all.lru.Front().Value.(*Download)
		oldest.drop()
	}
}

// drop removes the download's chunk from the cache. The caller holds all.mu.
func (d *Download) drop() {
	if d.place == nil {
		return
	}

	d.all.lru.Remove(d.place)
	d.all.cached -= d.cost
	d.place = nil
	d.chunk = nil
}

// Section returns a reader for one whole blob with a size in bytes.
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
	http.ServeContent(smallCopies{w}, r, "", modified, content)
}

type smallCopies struct{ http.ResponseWriter }

// ReadFrom implements io.ReaderFrom.
func (w smallCopies) ReadFrom(from io.Reader) (int64, error) {
	to := struct{ io.Writer }{w.ResponseWriter} // hides any ReadFrom, which would ignore the buffer
	return io.CopyBuffer(to, from, make([]byte, copyBuffer))
}
