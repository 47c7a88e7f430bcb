package links

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// The index is an inverted index: for each term, it lists the shard's links, newest first. A term is an owner, a tag, a
// domain, a ReuseTerm, or allTerm, which matches every link. The first byte of a term gives its kind.
const (
	allTerm   = "a"
	reuseKind = "r"
	// reuseBytes is the size of the hash after reuseKind. Only reuse terms can contain a NUL byte.
	reuseBytes = 16
)

func userTerm(id string) string     { return "u" + id }
func tagTerm(tag string) string     { return "t" + tag }
func domainTerm(name string) string { return "d" + name }

// ReuseTerm returns a hash that is equal for links that have the same owner and behave the same for visitors. It returns
// "" for a link that is never reused.
func ReuseTerm(l *pb.Link) string {
	if Disabled(l) || l.MaxClicks != nil || l.Private.GetPasswordHash() != "" {
		return ""
	}

	behavior := pb.Link{
		Domain: l.Domain, UserId: l.UserId, LongUrl: l.LongUrl, ExpiresAt: l.ExpiresAt, Rules: l.Rules,
		RedirectStatus: cmp.Or(l.RedirectStatus, 302), ForwardQuery: l.ForwardQuery,
	}

	if l.Utm.SizeVT() > 0 {
		behavior.Utm = l.Utm
	}

	b, _ := behavior.MarshalVT() // never fails
	sum := sha256.Sum256(b)
	return reuseKind + string(sum[:reuseBytes])
}

// Interchangeable reports whether a request for link b may reuse link a.
func Interchangeable(a, b *pb.Link) bool {
	term := ReuseTerm(a)
	return term != "" && term == ReuseTerm(b)
}

// terms returns the index terms of a row, which may be nil. Pointers and links without a private part have none.
func terms(l *pb.Link) []string {
	if l.GetPrivate() == nil || pointerOf(l) != nil {
		return nil
	}

	list := []string{allTerm, domainTerm(l.Domain)}
	if l.UserId != "" {
		list = append(list, userTerm(l.UserId))
	}

	for _, tag := range l.Tags {
		list = append(list, tagTerm(tag))
	}

	if term := ReuseTerm(l); term != "" {
		list = append(list, term)
	}
	return list
}

// timeBytes is the size of the creation time at the start of a Position. It is enough until the year 10,000.
const timeBytes = 6

// Position returns the sort key of a link in listings: newest first, and comparable across shards. Edits and renames do
// not change it.
func Position(l *pb.Link) []byte {
	return append(timePosition(timeOf(l.CreatedAt)), refKey(RefOf(l))...)
}

// IsPosition reports whether b has the form of a Position.
func IsPosition(b []byte) bool {
	_, err := parseRefKey(string(b[min(len(b), timeBytes):]))
	return err == nil
}

// PositionAtSameTime returns a position that has the same creation time as position and sorts before all links created at
// that time. Unlike position, the result does not contain a link's code.
func PositionAtSameTime(position []byte) []byte {
	return append(position[:timeBytes:timeBytes], refKey(&pb.Ref{})...)
}

func timePosition(t fsm.Time) []byte {
	return binary.BigEndian.AppendUint64(nil, ^uint64(t))[8-timeBytes:]
}

// indexKey returns the key of the index entry that lists the link at position under term.
func indexKey(term string, position []byte) []byte {
	return slices.Concat([]byte{prefixIndex}, []byte(term), []byte{0}, position)
}

// reindex updates the index and its counts when the link old is replaced by l. Either may be nil, but not both.
func reindex(tx *fsm.Tx, old, l *pb.Link) error {
	before := terms(old)
	after := terms(l)
	position := Position(cmp.Or(old, l))
	for _, term := range before {
		if !slices.Contains(after, term) {
			tx.Delete(indexKey(term, position))
			if err := adjustCount(tx, term, position, -1); err != nil {
				return err
			}
		}
	}

	for _, term := range after {
		if !slices.Contains(before, term) {
			tx.Set(indexKey(term, position), nil)
			if err := adjustCount(tx, term, position, 1); err != nil {
				return err
			}
		}
	}
	return nil
}

// eachPosition calls f for each position in the index of term that is greater than after; see message.EachRaw.
func eachPosition(r message.Reader, term string, after []byte, f func(position []byte) (more bool, _ error)) error {
	prefix := indexKey(term, nil)
	return message.EachRaw(r, append(indexKey(term, after), 0), kv.PrefixEnd(prefix), func(key, _ []byte) (bool, error) {
		return f(key[len(prefix):])
	})
}

// eachLink calls f for the links of a term after a position, until f returns false. It includes links that are waiting to
// be swept.
func eachLink(r message.Reader, term string, after []byte, f func(*pb.Link) bool) error {
	return eachPosition(r, term, after, func(position []byte) (bool, error) {
		ref, err := parseRefKey(string(position[timeBytes:]))
		if err != nil {
			return false, fmt.Errorf("%w: index of links: %w", fsm.ErrCorrupt, err)
		}

		l, err := byRef(r, ref)
		if err != nil {
			return false, err
		}
		if l == nil {
			return false, fmt.Errorf("%w: the index has link %d, which does not exist", fsm.ErrCorrupt, ref.Id)
		}
		return f(l), nil
	})
}

// findReusables returns the newest link for each of the sorted reuse terms in req, and omits terms that have no link. The
// returned links have only the fields that identify them.
func findReusables(v *fsm.View, req *pb.Terms) (*pb.Terms, error) {
	terms, err := termsInIndex(v, req.Terms)
	if err != nil {
		return nil, err
	}

	found := new(pb.Terms)
	for _, term := range terms {
		err := eachLink(v, string(term), nil, func(l *pb.Link) bool {
			if !pastRetention(l, v.Now()) {
				found.Terms = append(found.Terms, term)
				found.Links = append(found.Links, &pb.Link{ShortCode: l.ShortCode, Domain: l.Domain, CreatedAt: l.CreatedAt, Private: l.Private})
			}
			return false
		})
		if err != nil {
			return nil, err
		}
	}

	return found, nil
}

// maxSkipped is the number of consecutive non-matching index keys after which a seek is cheaper than further calls of Next.
const maxSkipped = 32

// termsInIndex returns those of the given reuse terms that occur in the index. The terms must be sorted. It is a merge
// join that seeks over large gaps.
func termsInIndex(v *fsm.View, sorted [][]byte) (found [][]byte, err error) {
	for rest := sorted; len(rest) > 0; {
		it, err := v.Iter(indexKey(string(rest[0]), nil), []byte{prefixIndex, reuseKind[0] + 1})
		if err != nil {
			return nil, err
		}

		for skipped := 0; len(rest) > 0 && skipped < maxSkipped; skipped++ {
			if !it.Next() {
				rest = nil
			}

			for ; len(rest) > 0 && bytes.Compare(rest[0], it.Key()[1:]) <= 0; rest, skipped = rest[1:], 0 {
				if bytes.HasPrefix(it.Key()[1:], rest[0]) {
					found = append(found, rest[0])
				}
			}
		}

		if err := cmp.Or(it.Err(), it.Close()); err != nil {
			return nil, err
		}
	}

	return found, nil
}

// check implements fsm.Type.Check: the index and its counts must describe exactly the stored links.
func check(r kv.Reader, now fsm.Time) error {
	v := fsm.ViewOf(r, TypeID, now)
	var want, got []string
	wantCounts := make(map[string]uint32)
	err := rows.Each(v, "", func(_ string, l *pb.Link) bool {
		for _, term := range terms(l) {
			want = append(want, string(indexKey(term, Position(l))))
			if term[:1] != reuseKind {
				wantCounts[term]++
			}
		}
		return true
	})
	if err != nil {
		return err
	}

	err = message.EachRaw(v, []byte{prefixIndex}, []byte{prefixIndex + 1}, func(key, _ []byte) (bool, error) {
		got = append(got, string(key))
		return true, nil
	})
	if err != nil {
		return err
	}

	if slices.Sort(want); !slices.Equal(got, want) {
		return fmt.Errorf("links: the %d entries of the index are not the %d that the links need", len(got), len(want))
	}

	applied, err := fsm.ReadApplied(r)
	if err != nil {
		return err
	}

	numWrong := 0
	err = counts.Each(v, "", func(term string, c *pb.Count) bool {
		if c.Links < wantCounts[term] || (c.Links > wantCounts[term] && isExact(c, applied.LastSplit.Slots())) {
			numWrong++
		}
		delete(wantCounts, term)
		return true
	})
	if err == nil && numWrong+len(wantCounts) > 0 {
		err = fmt.Errorf("links: %d counts are wrong and %d are missing", numWrong, len(wantCounts))
	}

	return err
}
