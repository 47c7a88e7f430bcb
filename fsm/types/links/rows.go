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
	prefixHead   = 'h' // nothing, because there is only one head row
	prefixChange = 'c' // position in the ring of changes
	prefixIndex  = 'i' // term, 0, Position of a link; no value
	prefixCount  = 'n' // term
	prefixPeriod = 's' // see periodKey
	prefixMoved  = 'm' // see statsIDMappingKey
	prefixRollup = 'f' // refKey; only in the expiry index
	prefixPurge  = 'p' // periodKey; only in the expiry index
)

var (
	links = message.Table[pb.Link, *pb.Link]{Prefix: prefixLink, ExpiresAt: keptUntil}
	// rows is the same table as links, but also returns links that are past their retention and not yet swept. Such links
	// are still in the index.
	rows  = message.Table[pb.Link, *pb.Link]{Prefix: prefixLink}
	heads = message.Table[pb.Head, *pb.Head]{Prefix: prefixHead}
)

// expiredRetention is how long an expired link is retained, in milliseconds, counted from its expiry or its last change,
// whichever is later. Its code stays taken during that time.
const expiredRetention = 30 * 24 * 60 * 60 * 1000

// keptUntil returns the time at which a link may be swept, or 0 if it has no expiry.
func keptUntil(l *pb.Link) fsm.Time {
	if l.ExpiresAt == nil {
		return 0
	}
	return max(timeOf(l.ExpiresAt), timeOf(l.UpdatedAt)) + expiredRetention
}

// pastRetention reports whether an expired link is past its retention and only waiting to be swept.
func pastRetention(l *pb.Link, now fsm.Time) bool { return l.ExpiresAt != nil && keptUntil(l) <= now }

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

// refKey encodes the identity of a link. Unlike a codeKey, it does not change when the link is renamed, and is never reused.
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

// rowKey returns the key of a link's row. A renamed link is stored under its refKey, which frees its first code.
func rowKey(l *pb.Link) string {
	if Renamed(l) {
		return refKey(RefOf(l))
	}
	return codeKey(l.Domain, l.ShortCode)
}

// byRef returns a copy of the link that ref identifies, even if it is waiting to be swept. It returns nil if there is none.
func byRef(r message.Reader, ref *pb.Ref) (*pb.Link, error) {
	_, l, err := byRefNoCopy(r, ref)
	return proto.CloneOf(l), err
}

// byRefNoCopy is like byRef, but returns the stored row and its key.
func byRefNoCopy(r message.Reader, ref *pb.Ref) (key string, _ *pb.Link, _ error) {
	key = codeKey(ref.Domain, ref.FirstCode)
	l, err := rows.GetNoCopy(r, key)
	if err == nil && (l == nil || pointerOf(l) != nil || l.Private.GetId() != ref.Id) { // the link was renamed or deleted
		key = refKey(ref)
		l, err = rows.GetNoCopy(r, key)
	}
	return key, l, err
}

// find returns the link or the pointer at an address, or nil.
func find(r message.Reader, a *pb.Address) (*pb.Link, error) {
	if a.Ref == nil {
		return links.Get(r, codeKey(a.Domain, a.Code))
	}

	l, err := byRef(r, a.Ref)
	if err != nil {
		return nil, err
	}
	if l == nil || l.ShortCode != a.Code || pastRetention(l, r.Now()) {
		return nil, nil
	}
	return l, nil
}

// withLink calls f with the link at an address. If the address holds a pointer, it returns the pointer instead. A link
// whose owner does not match a.Owners is reported as not found.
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

// editable returns a copy of a link, with a private part. An inherited link (docs/operations/upgrade.md) may lack that
// part, in which case it is not in the index yet.
func editable(l *pb.Link) *pb.Link {
	l = proto.CloneOf(l)
	if l.Private == nil {
		l.Private = &pb.Private{RawUrl: true}
	}
	return l
}

// changeHead updates the shard's head row, creating it if necessary.
func changeHead(tx *fsm.Tx, change func(*pb.Head)) (*pb.Head, error) {
	head, err := readHead(tx)
	if err != nil {
		return nil, err
	}

	change(head)
	heads.PutNoCopy(tx, "", head)
	return head, nil
}

// readHead returns the shard's head row. If none is stored, it returns a new one, with Backfill set if the shard has rows
// that may be missing from the index.
func readHead(r message.Reader) (*pb.Head, error) {
	head, err := heads.Get(r, "")
	if err != nil || head != nil {
		return head, err
	}

	head = new(pb.Head)
	err = rows.Each(r, "", func(_ string, l *pb.Link) bool {
		head.Backfill = true
		if tx, ok := r.(*fsm.Tx); ok && pointerOf(l) == nil {
			head.LastId = tx.Index() * fsm.MaxOps // exceeds any id that the links' previous shard assigned
		}
		return pointerOf(l) != nil
	})
	return head, err
}

// vacate deletes the link that is stored under key, if any, even if it is only waiting to be swept.
func vacate(tx *fsm.Tx, key string) error {
	old, err := rows.Get(tx, key)
	if err != nil || old == nil {
		return err
	}
	return drop(tx, old)
}

// add stores a new link. Its code must be free, or belong to a link that is waiting to be swept.
func add(tx *fsm.Tx, l *pb.Link) (*pb.Outcome, error) {
	head, err := changeHead(tx, func(h *pb.Head) { h.LastId++ })
	if err != nil {
		return nil, err
	}

	if err := vacate(tx, rowKey(l)); err != nil {
		return nil, err
	}

	l.Private = cmp.Or(l.Private, new(pb.Private))
	l.Private.Id = head.LastId
	l.UpdatedAt = timestamp(tx.Now())
	l.CreatedAt = cmp.Or(l.CreatedAt, l.UpdatedAt)

	links.Put(tx, rowKey(l), l)
	return outcome(l, tx.Now()), reindex(tx, nil, l)
}

// replace stores l as the new version of old, and updates the change log and the index.
func replace(tx *fsm.Tx, old, l *pb.Link) (*pb.Outcome, error) {
	if err := recordChange(tx, old); err != nil {
		return nil, err
	}
	if rowKey(old) != rowKey(l) {
		links.Delete(tx, rowKey(old))
	}

	l.UpdatedAt = timestamp(tx.Now())
	links.Put(tx, rowKey(l), l)
	return outcome(l, tx.Now()), reindex(tx, old, l)
}

// drop deletes a link and its index entries, and schedules the deletion of its statistics.
func drop(tx *fsm.Tx, l *pb.Link) error {
	if err := recordChange(tx, l); err != nil {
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
	l.ExpiresAt = message.RewindTimestamp(func(t fsm.Time) fsm.Time { return r.Due(t, timeOf(old.CreatedAt)) }, l.ExpiresAt)
	l.CreatedAt = message.RewindTimestamp(r.Past, l.CreatedAt)
	l.UpdatedAt = message.RewindTimestamp(r.Past, l.UpdatedAt)
	if proto.Equal(old, l) {
		return nil
	}

	links.Put(tx, rowKey(l), l)

	// The link's position in the index depends on its creation time.
	return cmp.Or(recordChange(tx, old), reindex(tx, old, nil), reindex(tx, nil, l))
}

// sweep implements fsm.Type.Sweep.
func sweep(tx *fsm.Tx, key []byte) error {
	switch key[0] {
	case prefixPeriod:
		return sweepPeriod(tx, string(key[1:]))
	case prefixRollup:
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
	if pastRetention(l, tx.Now()) {
		return drop(tx, l)
	}
	return links.Sweep(tx, key)
}

// sweeps implements fsm.Type.CanSweep. It reports whether sweep can parse key.
func sweeps(key []byte) bool {
	if key[0] == prefixRollup {
		_, err := parseRefKey(string(key[1:]))
		return err == nil
	}
	return key[0] != prefixPurge || len(key) >= 1+8
}
