package bolt

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/fnv"
	"io"
	"io/fs"
	"os"
	"runtime/debug"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// BoltDB memory-maps its file and trusts the content. A truncated file causes SIGBUS, a corrupt page number points
// outside the mapping, and an inconsistency found while rebuilding the freelist causes a panic, sometimes in a goroutine
// where it cannot be recovered. This package therefore validates the file's structure before BoltDB opens it.
//
// Version 2 of the file format has this layout, with sizes in bytes:
//
//	page     number (8 bytes), kind (2), element count (2), overflow page count (4), element headers, keys and values
//	leaf     kind of the element (4), offset of the key from the element (4), sizes of key (4) and value (4)
//	branch   offset of the key from the element (4), its size (4), page (8)
//	meta     magic, version, size of a page, flags (4 each), root page (8), ignored (16), pages in use (8), transaction ID (8), FNV-1a (8)
//
// All numbers are in native byte order. Keys and values follow the elements in the same order and without
// gaps. The value of a bucket is the number of its root page (8) and 8 bytes that are ignored here. If the page number is 0,
// the bucket is inline and its page follows.
const (
	magic              = 0xed0cdaed
	version            = 2
	pageHeader         = 16
	elementBytes       = 16
	metaChecksumOffset = 56 // bytes of a meta page before its checksum
	bucketHeader       = 16
	kindBranch         = 0x01
	kindLeaf           = 0x02
	kindBucket         = 0x01 // kind of an element
)

// The buckets of raft-boltdb: log entries by index, and stable store values by key.
const (
	logBucket  = "logs"
	confBucket = "conf"
)

// maxDepth bounds recursion. It is far more than the depth of any B+tree that fits on a disk.
const maxDepth = 64

// maxPageBytes limits the size of a page including its overflow pages. It is larger than the largest entry.
const maxPageBytes = 1 << 30

// pageWalker traverses and validates the B+tree of a BoltDB file.
type pageWalker struct {
	log      *log
	file     io.ReaderAt
	pageSize int64           // bytes per page
	used     uint64          // number of pages in use (BoltDB's high-water mark)
	seen     map[uint64]bool // pages visited so far
	depth    int             // current recursion depth
}

// checkFile validates the structure of the log's file and returns the indexes of its entries. It verifies the checksums
// of stable values, but not those of entries. No other process can modify the file meanwhile, because the node has
// already locked its state database.
func (l *log) checkFile() (entries []uint64, err error) {
	f, err := os.Open(l.path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	defer f.Close()

	info, err := f.Stat()
	if err != nil {
		return nil, err
	}
	if info.Size() == 0 { // BoltDB will initialize it
		return nil, nil
	}

	p := &pageWalker{log: l, file: f, seen: make(map[uint64]bool)}
	root, commit, err := p.readMeta(info.Size())
	if err != nil {
		return nil, err
	}

	buckets := 0
	err = p.walk(root, bounds{}, func(name, bucket []byte, kind uint32) error {
		if kind != kindBucket || (string(name) != logBucket && string(name) != confBucket) {
			return l.corrupt("unexpected top-level element %.16q of kind %d", name, kind)
		}

		buckets++
		return p.walkBucket(bucket, func(key, value []byte, kind uint32) error {
			switch {
			case kind != 0:
				return l.corrupt("key %.16x of kind %d", key, kind)
			case string(name) == confBucket:
				_, err := l.stripValueChecksum(key, value)
				return err
			case len(key) != 8:
				return l.corrupt("entry with the key %.16x", key)
			}

			entries = append(entries, binary.BigEndian.Uint64(key))
			return nil
		})
	})

	switch {
	case err != nil:
		return nil, err
	case buckets < 2 && commit >= firstCommit:
		return nil, l.corrupt("%d of 2 buckets", buckets)
	case buckets < 2 && l.provider.opts.ReadOnly: // raft-boltdb would assume that they exist
		return nil, errors.New("the log is empty: nothing was ever written to it")
	}
	return entries, nil
}

// firstCommit is the ID of the transaction that creates the buckets.
const firstCommit = 2

// readMeta returns the root page and the ID of the newest transaction. Both meta pages must be intact. Commits
// alternate between them, and if one is corrupt BoltDB silently falls back to the other, which could lose the last
// write, such as a vote. A meta page fits in one disk sector, so a power loss cannot tear it, except while the file is
// being created.
func (p *pageWalker) readMeta(size int64) (root, commit uint64, err error) {
	for i := range int64(2) {
		var meta [metaChecksumOffset + 8]byte
		if _, err := p.file.ReadAt(meta[:], i*p.pageSize+pageHeader); err != nil {
			return 0, 0, p.log.corrupt("page %d: %v", i, err)
		}

		sum := fnv.New64a()
		_, _ = sum.Write(meta[:metaChecksumOffset])
		checksumOK := sum.Sum64() == binary.NativeEndian.Uint64(meta[metaChecksumOffset:])
		formatOK := binary.NativeEndian.Uint32(meta[:]) == magic && binary.NativeEndian.Uint32(meta[4:]) == version
		if !checksumOK || !formatOK {
			return 0, 0, p.log.corrupt("damaged meta page %d", i)
		}

		if i == 0 {
			p.pageSize = int64(binary.NativeEndian.Uint32(meta[8:]))
		}
		if n := binary.NativeEndian.Uint64(meta[48:]); i == 0 || n > commit {
			commit = n
			root = binary.NativeEndian.Uint64(meta[16:])
			p.used = binary.NativeEndian.Uint64(meta[40:])
		}
	}

	if p.pageSize < pageHeader+metaChecksumOffset+8 || uint64(size/p.pageSize) < p.used {
		return 0, 0, p.log.corrupt("the file has %d bytes, but %d pages of %d bytes are in use", size, p.used, p.pageSize)
	}
	return root, commit, nil
}

// bounds constrains the keys of a page: its first key must equal first, and all of its keys must be less than next. A
// nil key imposes no constraint.
type bounds struct{ first, next []byte }

// visitFunc is called for each element of a leaf.
type visitFunc func(key, value []byte, kind uint32) error

// walk validates the subtree rooted at page id, and calls f for each leaf element.
func (p *pageWalker) walk(id uint64, within bounds, f visitFunc) error {
	head := make([]byte, pageHeader)
	if id < 2 || id >= p.used {
		return p.log.corrupt("reference to page %d of %d", id, p.used)
	}

	if _, err := p.file.ReadAt(head, int64(id)*p.pageSize); err != nil {
		return err
	}

	overflow := uint64(binary.NativeEndian.Uint32(head[12:]))
	if binary.NativeEndian.Uint64(head) != id || id+overflow >= p.used || (overflow+1)*uint64(p.pageSize) > maxPageBytes {
		return p.log.corrupt("page %d", id)
	}

	for i := id; i <= id+overflow; i++ {
		if p.seen[i] {
			return p.log.corrupt("two references to page %d", i)
		}
		p.seen[i] = true
	}

	page := make([]byte, int64(overflow+1)*p.pageSize)
	if _, err := p.file.ReadAt(page, int64(id)*p.pageSize); err != nil {
		return err
	}

	p.depth++
	if p.depth > maxDepth {
		return p.log.corrupt("the tree is deeper than %d levels at page %d", maxDepth, id)
	}

	end, err := p.walkElements(page, within, f)
	p.depth--
	if err == nil && end == pageHeader && len(bytes.TrimLeft(page[end:], "\x00")) > 0 {
		err = p.log.corrupt("page %d has content but no elements", id)
	}
	return err
}

// walkBucket validates a bucket, which may be inline, and calls f for each of its elements.
func (p *pageWalker) walkBucket(value []byte, f visitFunc) error {
	if len(value) < bucketHeader {
		return p.log.corrupt("a bucket of %d bytes", len(value))
	}

	if root := binary.NativeEndian.Uint64(value); root != 0 {
		if len(value) > bucketHeader {
			return p.log.corrupt("a bucket of %d bytes that also has its own page", len(value))
		}
		return p.walk(root, bounds{}, f)
	}

	page := value[bucketHeader:]
	if len(page) < pageHeader {
		return p.log.corrupt("a bucket of %d bytes", len(value))
	}

	end, err := p.walkElements(page, bounds{}, f)
	if err == nil && end != len(page) {
		err = p.log.corrupt("a bucket has %d bytes, its elements take %d", len(page), end)
	}
	return err
}

// walkElements validates the elements of a page and descends into them. It returns the offset at which the last one ends.
func (p *pageWalker) walkElements(page []byte, within bounds, f visitFunc) (end int, err error) {
	kind := binary.NativeEndian.Uint16(page[8:])
	count := int(binary.NativeEndian.Uint16(page[10:]))
	end = pageHeader + count*elementBytes
	knownKind := kind == kindBranch || kind == kindLeaf
	mayBeEmpty := kind == kindLeaf && within.first == nil // only a leaf that is the root may be empty
	if !knownKind || end > len(page) || (count == 0 && !mayBeEmpty) {
		return 0, p.log.corrupt("a page of kind %d with %d elements", kind, count)
	}

	// next returns the next key or value.
	next := func(size uint32) ([]byte, error) {
		if uint64(end)+uint64(size) > uint64(len(page)) {
			return nil, p.log.corrupt("an element of %d bytes does not fit into its page", size)
		}
		b := page[end:][:size]
		end += int(size)
		return b, nil
	}

	keys := make([][]byte, count)
	values := make([][]byte, count)
	for i := range count {
		field := func(at int) uint32 {
			return binary.NativeEndian.Uint32(page[pageHeader+i*elementBytes+at:])
		}

		at := field(4)
		size := field(8)
		if kind == kindBranch {
			at = field(0)
			size = field(4)
		}
		if uint64(at) != uint64(end-pageHeader-i*elementBytes) {
			return 0, p.log.corrupt("element %d of a page does not follow the previous one", i)
		}
		if keys[i], err = next(size); err != nil {
			return 0, err
		}

		wrongFirst := i == 0 && within.first != nil && !bytes.Equal(keys[i], within.first)
		unsorted := i > 0 && bytes.Compare(keys[i-1], keys[i]) >= 0
		pastBound := within.next != nil && bytes.Compare(keys[i], within.next) >= 0
		if size == 0 || wrongFirst || unsorted || pastBound {
			return 0, p.log.corrupt("key %.16x is out of order", keys[i])
		}

		if kind == kindLeaf {
			if values[i], err = next(field(12)); err != nil {
				return 0, err
			}
		}
	}

	for i, key := range keys {
		element := page[pageHeader+i*elementBytes:]
		if kind == kindLeaf {
			err = f(key, values[i], binary.NativeEndian.Uint32(element))
		} else {
			child := bounds{key, within.next}
			if i+1 < count {
				child.next = keys[i+1]
			}
			err = p.walk(binary.NativeEndian.Uint64(element[8:]), child, f)
		}

		if err != nil {
			return 0, err
		}
	}

	return end, nil
}

// recoverCorruption runs f, and converts BoltDB's panics and faults in its memory mapping into corruption errors.
func (l *log) recoverCorruption(f func() error) (err error) {
	defer debug.SetPanicOnFault(debug.SetPanicOnFault(true))
	defer func() {
		if r := recover(); r != nil {
			err = l.corrupt("%v", r)
		}
	}()
	return f()
}

func (l *log) corrupt(format string, args ...any) error {
	return fmt.Errorf("%w: %s: %s", raftlog.ErrCorrupt, l.path, fmt.Sprintf(format, args...))
}
