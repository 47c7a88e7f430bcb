package links

import (
	"cmp"
	"strconv"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/security/pattern"
)

// Prefixes of stored keys. The comments say what follows the prefix.
const (
	prefixLink   = 'l' // see rowKey; pointers are stored under their codeKey
	prefixHead   = 'h' // nothing
	prefixChange = 'c' // position in the ring of changes
	prefixIndex  = 'i' // term, 0, Position of a link; no value
	prefixCount  = 'n' // term
	prefixPeriod = 's' // see periodKey
	prefixMoved  = 'm' // see movedKey
	prefixFold   = 'f' // refKey; only in the expiry index
	prefixPurge  = 'p' // periodKey; only in the expiry index
)

var (
	links = message.Table[pb.Link, *pb.Link]{Prefix: prefixLink, Until: keptUntil}
	// rows is the same table, including links that wait to be swept. These are still in the index.
	rows  = message.Table[pb.Link, *pb.Link]{Prefix: prefixLink}
	heads = message.Table[pb.Head, *pb.Head]{Prefix: prefixHead}
)

// kept is how long the row of an expired link is kept, in milliseconds, counted from its expiry or from its last change if
// that was later. Until then its code cannot be reused.
const kept = 30 * 24 * 60 * 60 * 1000

func keptUntil(l *pb.Link) fsm.Time {
	if l.ExpiresAt == nil {
		return 0
	}
	return max(timeOf(l.ExpiresAt), timeOf(l.UpdatedAt)) + kept
}

// gone reports whether a link only waits to be swept.
func gone(l *pb.Link, now fsm.Time) bool { return l.ExpiresAt != nil && keptUntil(l) <= now }

func timeOf(t *timestamppb.Timestamp) fsm.Time {
	return fsm.Time(t.Seconds*1000 + int64(t.Nanos)/1e6)
}

func timestamp(t fsm.Time) *timestamppb.Timestamp {
	return &timestamppb.Timestamp{Seconds: int64(t) / 1000, Nanos: int32(int64(t)%1000) * 1e6}
}

// codeKey returns the key of a code. Codes and domains contain no NUL.
func codeKey(domain, code string) string {
	if domain == "" {
		return code
	}
	return code + "\x00" + domain
}

// RefOf returns the identity of a stored link.
func RefOf(l *pb.Link) *pb.Ref {
	return &pb.Ref{Domain: l.Domain, FirstCode: cmp.Or(l.Private.GetFirstCode(), l.ShortCode), Id: l.Private.GetId()}
}

func refKey(r *pb.Ref) string {
	return r.FirstCode + "\x00" + r.Domain + "\x00" + strconv.FormatUint(r.Id, 36)
}

func parseRefKey(key string) (r *pb.Ref, err error) {
	r = new(pb.Ref)
	r.FirstCode, key, _ = strings.Cut(key, "\x00")
	r.Domain, key, _ = strings.Cut(key, "\x00")
	r.Id, err = strconv.ParseUint(key, 36, 64)
	return r, err
}

// rowKey returns the key of a link. A renamed link has left the key of its first code, so that the code is free.
func rowKey(l *pb.Link) string {
	if Renamed(l) {
		return refKey(RefOf(l))
	}
	return codeKey(l.Domain, l.ShortCode)
}

// byRef returns the link with an identity, even if it is gone, or nil.
func byRef(r message.Reader, ref *pb.Ref) (*pb.Link, error) {
	l, err := rows.Get(r, codeKey(ref.Domain, ref.FirstCode))
	if err != nil || (l != nil && pointerOf(l) == nil && l.Private.GetId() == ref.Id) {
		return l, err
	}
	return rows.Get(r, refKey(ref))
}

// find returns the link or the pointer at an address, or nil.
func find(r message.Reader, a *pb.Address) (*pb.Link, error) {
	if a.Ref == nil {
		return links.Get(r, codeKey(a.Domain, a.Code))
	}

	l, err := byRef(r, a.Ref)
	if err != nil || l == nil || l.ShortCode != a.Code || gone(l, r.Now()) {
		return nil, err
	}
	return l, nil
}

// withLink calls f with the link at an address. If the address has a pointer, it returns the pointer instead.
func withLink(r message.Reader, a *pb.Address, f func(*pb.Link) (*pb.Outcome, error)) (*pb.Outcome, error) {
	switch l, err := find(r, a); {
	case err != nil:
		return nil, err
	case l == nil, pointerOf(l) == nil && !pattern.Allows(a.Owners, l.UserId):
		return nil, fsm.Errorf(fsm.NotFound, "no link %+q", a.Code)
	case pointerOf(l) != nil:
		return &pb.Outcome{Pointer: pointerOf(l)}, nil
	default:
		return f(l)
	}
}

// editable returns a copy of a link that has a private part. Inherited links (docs/operations/upgrade.md) may lack
// it, and are then missing in the index.
func editable(l *pb.Link) *pb.Link {
	l = proto.CloneOf(l)
	if l.Private == nil {
		l.Private = &pb.Private{RawUrl: true}
	}
	return l
}

// changeHead changes the shard's head, and creates it first if necessary.
func changeHead(tx *fsm.Tx, change func(*pb.Head)) (*pb.Head, error) {
	head, err := readHead(tx)
	if err != nil {
		return nil, err
	}

	change(head)
	heads.Keep(tx, "", head)
	return head, nil
}

// readHead returns the shard's head. The links of a shard without a stored head may be missing in the index.
func readHead(r message.Reader) (*pb.Head, error) {
	head, err := heads.Get(r, "")
	if err != nil || head != nil {
		return head, err
	}

	head = new(pb.Head)
	err = rows.Each(r, "", func(_ string, l *pb.Link) bool {
		head.Backfill = true
		if tx, ok := r.(*fsm.Tx); ok && pointerOf(l) == nil {
			head.LastId = tx.Index() * fsm.MaxOps // above the ids of a shard that had these links before
		}
		return pointerOf(l) != nil
	})
	return head, err
}

// vacate drops the link under a key, if there is one.
func vacate(tx *fsm.Tx, key string) error {
	old, err := rows.Get(tx, key)
	if err != nil || old == nil {
		return err
	}
	return drop(tx, old)
}

// add stores a new link. Its code must be free, or belong to a link that is gone.
func add(tx *fsm.Tx, l *pb.Link) (*pb.Outcome, error) {
	head, err := changeHead(tx, func(h *pb.Head) { h.LastId++ })
	if err != nil {
		return nil, err
	}

	if err := vacate(tx, rowKey(l)); err != nil {
		return nil, err
	}

	l.Private = cmp.Or(l.Private, new(pb.Private))
	l.Private.Id, l.UpdatedAt = head.LastId, timestamp(tx.Now())
	l.CreatedAt = cmp.Or(l.CreatedAt, l.UpdatedAt)
	links.Put(tx, rowKey(l), l)
	return outcome(l, tx.Now()), reindex(tx, nil, l)
}

// replace stores a changed link.
func replace(tx *fsm.Tx, old, l *pb.Link) (*pb.Outcome, error) {
	if err := changed(tx, old); err != nil {
		return nil, err
	}
	if rowKey(old) != rowKey(l) {
		links.Delete(tx, rowKey(old))
	}

	l.UpdatedAt = timestamp(tx.Now())
	links.Put(tx, rowKey(l), l)
	return outcome(l, tx.Now()), reindex(tx, old, l)
}

// drop deletes a link with everything that belongs to it.
func drop(tx *fsm.Tx, l *pb.Link) error {
	if err := changed(tx, l); err != nil {
		return err
	}
	links.Delete(tx, rowKey(l))
	dropPeriods(tx, l)
	return reindex(tx, l, nil)
}

// rewind implements fsm.Type.Rewind. Statistics stay in the hours in which their clicks were counted.
func rewind(tx *fsm.Tx, key []byte, r fsm.Rewind) error {
	if key[0] != prefixLink {
		return nil
	}

	old, err := rows.Get(tx, string(key[1:]))
	if err != nil || old == nil || pointerOf(old) != nil {
		return err
	}

	l := proto.CloneOf(old)
	l.ExpiresAt = message.Moved(func(t fsm.Time) fsm.Time { return r.Due(t, timeOf(old.CreatedAt)) }, l.ExpiresAt)
	l.CreatedAt, l.UpdatedAt = message.Moved(r.Past, l.CreatedAt), message.Moved(r.Past, l.UpdatedAt)
	if proto.Equal(old, l) {
		return nil
	}

	links.Put(tx, rowKey(l), l)

	// The position in the index depends on the time of the creation.
	return cmp.Or(changed(tx, old), reindex(tx, old, nil), reindex(tx, nil, l))
}

// sweep implements fsm.Type.Sweep.
func sweep(tx *fsm.Tx, key []byte) error {
	switch key[0] {
	case prefixPeriod:
		return sweepPeriod(tx, string(key[1:]))
	case prefixFold:
		return sweepRecent(tx, string(key[1:]))
	case prefixMoved:
		tx.Delete(key)
		return nil
	case prefixPurge:
		return purge(tx, string(key[1:]))
	}

	l, err := rows.Get(tx, string(key[1:]))
	if err != nil || l == nil {
		return err
	}
	if gone(l, tx.Now()) {
		return drop(tx, l)
	}
	return links.Sweep(tx, key)
}

// sweeps reports whether sweep knows the form of a key.
func sweeps(key []byte) bool {
	if key[0] == prefixFold {
		_, err := parseRefKey(string(key[1:]))
		return err == nil
	}
	return key[0] != prefixPurge || len(key) >= 1+8
}
