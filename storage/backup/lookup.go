package backup

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"slices"

	"github.com/holdfastdb/holdfast/storage/kv"
)

// maxCached is how many bytes of chunks a reader keeps.
const maxCached = 256 << 20

// lookup finds the rows of a type by key, without keeping all of them in memory.
type lookup struct {
	backup *Backup
	chunks []string
	lasts  [][]byte // the last key of each chunk

	cached map[int][]kv.Pair
	bytes  int
}

// Reader returns the rows of a type in one shard. Rows must have accepted them before.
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
		l.lasts = append(l.lasts, bytes.Clone(rows[len(rows)-1].Key))
	}
	return l, nil
}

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

	if l.bytes > maxCached {
		clear(l.cached)
		l.bytes = 0
	}

	l.cached[i] = rows
	l.bytes += len(content)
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
	first, _ := slices.BinarySearchFunc(l.lasts, lower, bytes.Compare)
	return &cursor{lookup: l, lower: bytes.Clone(lower), upper: bytes.Clone(upper), next: first}
}

type cursor struct {
	lookup       *lookup
	lower, upper []byte
	next         int       // chunk
	rest         []kv.Pair // of the current chunk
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

		// The last key of the chunk is not below lower, so a row remains.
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
