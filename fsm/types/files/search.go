package files

import (
	"bytes"
	"encoding/binary"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// The secondary indexes over the files of a space. Each value is the byte that identifies the index in a key.
const (
	byTime   = 'a'
	byOwner  = 'o'
	byTag    = 't'
	byType   = 'c'
	byDigest = 'h'
	byWord   = 'w'
	byName   = 'n'
)

// CursorSize is the size of the result of CursorOf.
const CursorSize = 8 + IDSize

// CursorOf returns a file's sort key within each index. Newer files sort first.
func CursorOf(f *state.File) []byte {
	return append(binary.BigEndian.AppendUint64(nil, ^uint64(f.Position)), f.Id...)
}

// indexPrefix returns the key prefix of all files with the given value in an index. No other value has the same prefix, because
// text values contain no NUL and digests have a fixed size.
func indexPrefix(space string, by byte, value string) string {
	return space + "\x00" + string(by) + value + "\x00"
}

// indexKeys returns all of a file's index keys, sorted. Each key ends with the file's cursor.
func indexKeys(f *state.File) (keys []string) {
	if !isListed(f) || f.Phase == state.Phase_DELETED {
		return nil
	}

	cursor := string(CursorOf(f))
	add := func(by byte, values ...string) {
		for _, value := range values {
			if value != "" || by == byTime {
				keys = append(keys, indexPrefix(f.Space, by, value)+cursor)
			}
		}
	}

	add(byTime, "")
	add(byOwner, f.Owner)
	add(byTag, f.Tags...)
	add(byType, f.ContentType)
	add(byDigest, string(f.Sha256))
	add(byWord, f.Words...)
	if f.Backfilled {
		add(byName, FoldName(f.Name))
	}

	slices.Sort(keys)
	return slices.Compact(keys)
}

// FoldName returns the form in which names are indexed and compared. It folds only the case of ASCII, Latin-1 and basic Greek and
// Cyrillic letters, because the Unicode tables differ between Go versions, and all replicas must compute the same keys.
func FoldName(name string) string {
	return strings.Map(func(r rune) rune {
		switch {
		case r >= 'A' && r <= 'Z', r >= 'À' && r <= 'Þ' && r != '×', r >= 'Α' && r <= 'Ω', r >= 'А' && r <= 'Я':
			return r + ('a' - 'A')
		case r >= 'Ѐ' && r <= 'Џ':
			return r + ('ѐ' - 'Ѐ')
		}
		return r
	}, name)
}

// reindex deletes the index keys that are only in before, and adds those that are only in after. Both lists are results of indexKeys.
func reindex(tx *fsm.Tx, before, after []string) {
	for _, key := range before {
		if _, stays := slices.BinarySearch(after, key); !stays {
			index.Delete(tx, key)
		}
	}

	for _, key := range after {
		if _, exists := slices.BinarySearch(before, key); !exists {
			index.PutNoCopy(tx, key, &state.Empty{})
		}
	}
}

// prefixFor picks the index that is likely to be the most selective for a search.
func prefixFor(req *state.Search, hasNameIndex bool) string {
	switch {
	case len(req.Sha256) > 0:
		return indexPrefix(req.Space, byDigest, string(req.Sha256))
	case req.Name != "" && hasNameIndex:
		return indexPrefix(req.Space, byName, req.Name)
	case req.Owner != "":
		return indexPrefix(req.Space, byOwner, req.Owner)
	case req.Word != "":
		return indexPrefix(req.Space, byWord, req.Word)
	case req.Tag != "":
		return indexPrefix(req.Space, byTag, req.Tag)
	case req.Type != "" && !strings.HasSuffix(req.Type, "/"):
		return indexPrefix(req.Space, byType, req.Type)
	}
	return indexPrefix(req.Space, byTime, "")
}

// matches reports whether a file satisfies all filters of a search. A type filter that ends in "/" matches all subtypes.
func matches(f *state.File, req *state.Search) bool {
	has := func(wanted string, values ...string) bool { return wanted == "" || slices.Contains(values, wanted) }
	family, _, _ := strings.Cut(f.ContentType, "/")
	name := FoldName(f.Name)
	return has(req.Name, name) && strings.Contains(name, req.NameContains) &&
		has(req.Owner, f.Owner) && has(req.Reader, f.Readers...) && has(req.Tag, f.Tags...) && has(req.Word, f.Words...) &&
		has(string(req.Sha256), string(f.Sha256)) && has(req.Type, f.ContentType, family+"/")
}

// One search scans at most maxScanned files, and stops once its result reaches maxResultBytes bytes.
const maxScanned, maxResultBytes = 5000, 512 << 10

// search scans one index from the cursor req.After. If it stops before the end, the result's Last is the cursor at which to continue.
func search(v *fsm.View, req *state.Search) (*state.Found, error) {
	hasNameIndex, err := isBackfilled(v, req.Space)
	if err != nil {
		return nil, err
	}

	prefix := append([]byte{index.Prefix}, prefixFor(req, hasNameIndex)...)
	it, err := v.Iter(slices.Concat(prefix, req.After, []byte{0}), kv.PrefixEnd(prefix))
	if err != nil {
		return nil, err
	}
	defer it.Close()

	found := &state.Found{}
	var last []byte
	for seen, size := 0, 0; it.Next(); seen++ {
		if seen == maxScanned || size >= maxResultBytes || len(found.Files) == int(req.Limit) {
			found.Last = last
			break
		}

		key := it.Key()
		last = bytes.Clone(key[len(key)-CursorSize:])
		f, err := files.GetNoCopy(v, string(last[CursorSize-IDSize:]))
		if err != nil {
			return nil, err
		}

		if exists(f, v.Now()) && matches(f, req) {
			found.Files = append(found.Files, f)
			size += f.SizeVT()
		}
	}

	return found, it.Err()
}
