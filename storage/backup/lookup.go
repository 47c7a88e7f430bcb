package backup

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// maxCached is the size in bytes above which a lookup clears its chunk cache.
const maxCached = 256 << 20

// lookup implements kv.Reader over the chunks of one data type in one shard, loading them on demand.
type lookup struct {
	backup   *Backup
	chunks   []string
	lastKeys [][]byte // the last key of each chunk

	cached      map[int][]kv.Pair // decoded chunks, by position in chunks
	cachedBytes int
}

// Reader provides random access to the rows of one data type in one shard. It assumes that the rows are sorted, so the
// caller must have validated them with Rows first.
func (b *Backup) Reader(ctx context.Context, t *Type) (kv.Reader, error) {
	l := &lookup{backup: b, chunks: t.Chunks, cached: make(map[int][]kv.Pair)}
	for i := range t.Chunks {
		rows, err := l.chunk(i)
		if err = cmp.Or(err, ctx.Err()); err != nil {
			return nil, err
		}
		if len(rows) == 0 {
			return nil, fmt.Errorf("%w: chunk %s is empty", ErrCorrupt, t.Chunks[i])
		}
		l.lastKeys = append(l.lastKeys, bytes.Clone(rows[len(rows)-1].Key))
	}
	return l, nil
}

// chunk returns the rows of the i-th chunk.
func (l *lookup) chunk(i int) (rows []kv.Pair, _ error) {
	if rows, ok := l.cached[i]; ok {
		return rows, nil
	}

	content, err := readChunk(l.backup.dir, l.chunks[i], l.backup.codec)
	if err != nil {
		return nil, err
	}

	err = EachRow(content, func(key, value []byte) error {
		rows = append(rows, kv.Pair{Key: key, Value: value})
		return nil
	})

	if l.cachedBytes > maxCached {
		clear(l.cached)
		l.cachedBytes = 0
	}

	l.cached[i] = rows
	l.cachedBytes += len(content)
	return rows, err
}

func (l *lookup) Get(key []byte) ([]byte, error) {
	it := l.seek(key, nil)
	if !it.Next() || !bytes.Equal(it.Key(), key) {
		return nil, cmp.Or(it.Err(), kv.ErrNotFound)
	}
	return it.Value(), nil
}

func (l *lookup) Iter(lower, upper []byte) (kv.Iterator, error) { return l.seek(lower, upper), nil }

func (l *lookup) seek(lower, upper []byte) *cursor {
	first, _ := slices.BinarySearchFunc(l.lastKeys, lower, bytes.Compare)
	return &cursor{lookup: l, lower: bytes.Clone(lower), upper: bytes.Clone(upper), next: first}
}

// cursor implements kv.Iterator for a lookup.
type cursor struct {
	lookup       *lookup
	lower, upper []byte
	next         int       // position of the next chunk to load
	rest         []kv.Pair // unread rows of the current chunk
	row          kv.Pair
	err          error
}

func (c *cursor) Next() bool {
	if len(c.rest) == 0 {
		if c.next == len(c.lookup.chunks) {
			return false
		}
		if c.rest, c.err = c.lookup.chunk(c.next); c.err != nil {
			return false
		}

		c.next++

		// Skip the rows below lower. At least one remains, because seek chose a chunk whose last key is not below lower.
		before, _ := slices.BinarySearchFunc(c.rest, c.lower, func(row kv.Pair, key []byte) int { return bytes.Compare(row.Key, key) })
		c.rest = c.rest[before:]
	}

	c.row = c.rest[0]
	c.rest = c.rest[1:]
	return c.upper == nil || bytes.Compare(c.row.Key, c.upper) < 0
}

func (c *cursor) Key() []byte   { return c.row.Key }
func (c *cursor) Value() []byte { return c.row.Value }
func (c *cursor) Err() error    { return c.err }
func (c *cursor) Close() error  { return nil }
