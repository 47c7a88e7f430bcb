package files

import (
	"bytes"
	"encoding/binary"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// The indexes of a space.
const (
	byNothing = 'a'
	byOwner   = 'o'
	byTag     = 't'
	byType    = 'c'
	byDigest  = 'h'
	byWord    = 'w'
)

// CursorSize is the size of the result of CursorOf.
const CursorSize = 8 + IDSize

// CursorOf returns a file's sort key within each index. Newer files sort first.
func CursorOf(f *state.File) []byte {
	return append(binary.BigEndian.AppendUint64(nil, ^uint64(f.Position)), f.Id...)
}

// indexPrefix returns the key prefix of all files with the given value in an index. It is unambiguous, because text values contain
// no NUL and digests have a fixed size.
func indexPrefix(space string, by byte, value string) string {
	return space + "\x00" + string(by) + value + "\x00"
}

// indexKeys returns the sorted keys of a file in the index. Each ends with its cursor.
func indexKeys(f *state.File) (keys []string) {
	if !isListed(f) || f.Phase == state.Phase_DELETED {
		return nil
	}

	cursor := string(CursorOf(f))
	add := func(by byte, values ...string) {
		for _, value := range values {
			if value != "" || by == byNothing {
				keys = append(keys, indexPrefix(f.Space, by, value)+cursor)
			}
		}
	}

	add(byNothing, "")
	add(byOwner, f.Owner)
	add(byTag, f.Tags...)
	add(byType, f.ContentType)
	add(byDigest, string(f.Sha256))
	add(byWord, f.Words...)
	slices.Sort(keys)
	return slices.Compact(keys)
}

// reindex updates the index from the keys in before to those in after. Both are results of indexKeys.
func reindex(tx *fsm.Tx, before, after []string) {
	for _, key := range before {
		if _, stays := slices.BinarySearch(after, key); !stays {
			index.Delete(tx, key)
		}
	}

	for _, key := range after {
		if _, exists := slices.BinarySearch(before, key); !exists {
			index.Keep(tx, key, &state.Empty{})
		}
	}
}

// prefixFor picks the index that is likely to be the most selective for a search.
func prefixFor(q *state.Search) string {
	switch {
	case len(q.Sha256) > 0:
		return indexPrefix(q.Space, byDigest, string(q.Sha256))
	case q.Owner != "":
		return indexPrefix(q.Space, byOwner, q.Owner)
	case q.Word != "":
		return indexPrefix(q.Space, byWord, q.Word)
	case q.Tag != "":
		return indexPrefix(q.Space, byTag, q.Tag)
	case q.Type != "" && !strings.HasSuffix(q.Type, "/"):
		return indexPrefix(q.Space, byType, q.Type)
	}
	return indexPrefix(q.Space, byNothing, "")
}

func matches(f *state.File, q *state.Search) bool {
	has := func(wanted string, values ...string) bool { return wanted == "" || slices.Contains(values, wanted) }
	family, _, _ := strings.Cut(f.ContentType, "/")
	return has(q.Owner, f.Owner) && has(q.Tag, f.Tags...) && has(q.Word, f.Words...) &&
		has(string(q.Sha256), string(f.Sha256)) && has(q.Type, f.ContentType, family+"/")
}

// One search scans at most maxSeen files, and stops once its result reaches maxAnswer bytes.
const maxSeen, maxAnswer = 5000, 512 << 10

func search(v *fsm.View, q *state.Search) (*state.Found, error) {
	prefix := append([]byte{index.Prefix}, prefixFor(q)...)
	upper := bytes.Clone(prefix)
	upper[len(upper)-1]++
	it, err := v.Iter(slices.Concat(prefix, q.After, []byte{0}), upper)
	if err != nil {
		return nil, err
	}
	defer it.Close()

	found := &state.Found{}
	var last []byte
	for seen, size := 0, 0; it.Next(); seen++ {
		if seen == maxSeen || size >= maxAnswer || len(found.Files) == int(q.Limit) {
			found.Last = last
			break
		}

		key := it.Key()
		last = bytes.Clone(key[len(key)-CursorSize:])
		f, err := files.Borrow(v, string(last[CursorSize-IDSize:]))
		if err != nil {
			return nil, err
		}

		if exists(f, v.Now()) && matches(f, q) {
			found.Files = append(found.Files, f)
			size += f.SizeVT()
		}
	}

	return found, it.Err()
}
