// Package links contains the reference model and the test workload for short links.
//
// The model executes the commands of one shard, and omits statistics and searches. Guarantees that span shards are
// checked against the history, by load.Judge and load.Finish.
package links

import (
	"cmp"
	"fmt"
	"slices"
	"strconv"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
)

const name = "links"

// Type returns the model and the workload for short links.
func Type() models.Type {
	newLoad := func() models.Load { return new(load) }
	return models.Type{Name: name, ID: links.TypeID, Model: newModel, Sim: newLoad, Chaos: newLoad}
}

// retentionMillis is how long a link can be read after its expiry or its last change, whichever is later.
const retentionMillis = 30 * 24 * 3600 * 1000

type address struct{ domain, code string }

type model struct {
	models.Messages
	links    map[uint64]*pb.Link  // by id
	original map[address]*pb.Link // the links that were never renamed
	// pointers holds the codes that renames have taken or reserved. Each refers to its link, which may be in another shard.
	pointers map[address]*pb.Pointer

	lastID, revision uint64
	indexed          bool // a backfill has created the head row (pb.Head); otherwise the first insert creates it
	// splitOffTerms lists the index terms of links that are in another shard since a split. The stored counts of these terms still
	// include those links, so the count rows are never deleted.
	splitOffTerms []string
}

func newModel() models.Model {
	m := &model{links: make(map[uint64]*pb.Link), original: make(map[address]*pb.Link), pointers: make(map[address]*pb.Pointer)}
	m.Messages = models.Messages{
		links.OpInsert: models.On(m.insert), links.OpEdit: models.On(m.edit), links.OpRemove: models.On(m.remove),
		links.OpAdmit: models.On(m.admit), links.OpLocate: models.On(m.locate), links.OpClaim: models.On(m.claim),
		links.OpFence: models.On(m.fence), links.OpRelease: models.On(m.release), links.OpLookup: models.On(m.lookup),
		links.OpBackfill: models.On(m.backfill),
	}
	return m
}

var (
	errNotFound = fsm.Errorf(fsm.NotFound, "no link")
	errConflict = fsm.Errorf(fsm.Conflict, "conflict")
)

func millis(t *timestamppb.Timestamp) fsm.Time { return fsm.Time(t.AsTime().UnixMilli()) }

func timestamp(t fsm.Time) *timestamppb.Timestamp {
	return &timestamppb.Timestamp{Seconds: int64(t / 1000), Nanos: int32(t%1000) * 1_000_000}
}

func keptUntil(l *pb.Link) fsm.Time {
	return max(millis(l.ExpiresAt), millis(l.UpdatedAt)) + retentionMillis
}

// exists reports whether l is a link that can still be read.
func exists(at *models.ExecContext, l *pb.Link) bool {
	return l != nil && (l.ExpiresAt == nil || at.Now < keptUntil(l))
}

func expired(at *models.ExecContext, l *pb.Link) bool {
	return (l.ExpiresAt != nil && millis(l.ExpiresAt) <= at.Now) || (l.MaxClicks != nil && l.Clicks >= *l.MaxClicks)
}

func active(l *pb.Link) bool { return (l.Active == nil || *l.Active) && l.TakedownReason == "" }

func firstCode(l *pb.Link) string { return cmp.Or(l.Private.FirstCode, l.ShortCode) }

func reusable(l *pb.Link) bool {
	return active(l) && l.MaxClicks == nil && l.Private.GetPasswordHash() == ""
}

// interchangeable reports whether one link may be reused in place of the other.
func interchangeable(a, b *pb.Link) bool {
	return a.LongUrl == b.LongUrl && a.Domain == b.Domain && a.UserId == b.UserId && reusable(a) && reusable(b) &&
		a.ForwardQuery == b.ForwardQuery && cmp.Or(a.RedirectStatus, 302) == cmp.Or(b.RedirectStatus, 302) &&
		proto.Equal(a.ExpiresAt, b.ExpiresAt) && proto.Equal(cmp.Or(a.Utm, &pb.UTM{}), cmp.Or(b.Utm, &pb.UTM{})) &&
		slices.EqualFunc(a.Rules, b.Rules, func(x, y *pb.Rule) bool { return proto.Equal(x, y) })
}

func outcome(at *models.ExecContext, l *pb.Link) *pb.Outcome {
	seen := proto.CloneOf(l)
	seen.Expired = expired(at, l)
	return &pb.Outcome{Link: seen}
}

// touch sets the update time of a created or edited link, schedules its expiry, and returns it as the outcome.
func touch(at *models.ExecContext, l *pb.Link) *pb.Outcome {
	l.UpdatedAt = timestamp(at.Now)
	if l.ExpiresAt != nil {
		at.ScheduleSweep(fmt.Sprint(l.Private.Id), keptUntil(l))
	}
	return outcome(at, l)
}

func (m *model) byRef(ref *pb.Ref) *pb.Link {
	if l := m.links[ref.Id]; l != nil && l.Domain == ref.Domain && firstCode(l) == ref.FirstCode {
		return l
	}
	return nil
}

// find returns the link at an address. If there is none, it returns what the operation must return instead: an outcome with
// the pointer stored at that address, or errNotFound.
func (m *model) find(at *models.ExecContext, a *pb.Address) (*pb.Link, *pb.Outcome, error) {
	l := m.original[address{a.Domain, a.Code}]
	if a.Ref != nil {
		l = m.byRef(a.Ref)
	} else if p := m.pointers[address{a.Domain, a.Code}]; p != nil {
		return nil, &pb.Outcome{Pointer: p}, nil
	}

	if !exists(at, l) || l.ShortCode != a.Code {
		return nil, nil, errNotFound
	}
	return l, nil, nil
}

// drop deletes a link unless it is nil.
func (m *model) drop(l *pb.Link) {
	if l != nil {
		m.releaseFirstCode(l)
		delete(m.links, l.Private.Id)
		m.revision++
	}
}

// releaseFirstCode frees the code with which l was created, if l still has it.
func (m *model) releaseFirstCode(l *pb.Link) {
	if a := (address{l.Domain, l.ShortCode}); m.original[a] == l {
		delete(m.original, a)
	}
}

func (m *model) insert(at *models.ExecContext, req *pb.Insert) (*pb.Outcome, error) {
	if req.Found != nil {
		return &pb.Outcome{Link: req.Found}, nil
	}

	l := req.Link
	if l.ShortCode != "" {
		switch old, pointer, _ := m.find(at, &pb.Address{Domain: l.Domain, Code: l.ShortCode}); {
		case pointer != nil:
			return pointer, nil
		case old == nil:
			return m.add(at, l, l.ShortCode), nil
		case req.Reuse && interchangeable(old, l):
			return outcome(at, old), nil
		}
		return nil, errConflict
	}

	if req.Reuse {
		if old := m.newestInterchangeable(l); exists(at, old) {
			return outcome(at, old), nil
		}
	}

	for _, code := range req.Drawn {
		if a := (address{l.Domain, code}); m.pointers[a] == nil && !exists(at, m.original[a]) {
			return m.add(at, l, code), nil
		}
	}
	return &pb.Outcome{}, nil
}

func (m *model) newestInterchangeable(l *pb.Link) (newest *pb.Link) {
	for _, old := range m.links {
		if interchangeable(old, l) && (newest == nil || slices.Compare(links.Position(old), links.Position(newest)) < 0) {
			newest = old
		}
	}
	return newest
}

func (m *model) add(at *models.ExecContext, l *pb.Link, code string) *pb.Outcome {
	a := address{l.Domain, code}
	m.drop(m.original[a])
	m.lastID++
	l.ShortCode, l.CreatedAt = code, cmp.Or(l.CreatedAt, timestamp(at.Now))
	l.Private = &pb.Private{Id: m.lastID, PasswordHash: l.Private.GetPasswordHash()}
	m.links[m.lastID], m.original[a] = l, l
	return touch(at, l)
}

func (m *model) locate(at *models.ExecContext, a *pb.Address) (*pb.Outcome, error) {
	l, out, err := m.find(at, a)
	if l == nil {
		return out, err
	}
	return outcome(at, l), nil
}

func (m *model) lookup(at *models.ExecContext, a *pb.Address) (*pb.Outcome, error) {
	out, err := m.locate(at, a)
	if out.GetLink() != nil {
		out.Revision = m.revision
	}
	return out, err
}

func (m *model) edit(at *models.ExecContext, req *pb.Edit) (*pb.Outcome, error) {
	l, out, err := m.find(at, req.Address)
	if l == nil {
		return out, err
	}

	if alias := req.Update.GetAlias(); alias != "" {
		if req.Epoch != l.Private.Epoch || l.TakedownReason != "" {
			return nil, errConflict
		}
		m.releaseFirstCode(l)
		l.Private.FirstCode = firstCode(l)
		l.ShortCode = alias
		l.Private.Epoch++
	}

	assign(l, req.Update)
	if req.PasswordHash != nil || slices.Contains(req.Update.GetClear(), "password") {
		l.Private.PasswordHash = req.GetPasswordHash()
	}
	if req.TakedownReason != nil {
		l.TakedownReason = *req.TakedownReason
	}

	m.revision++
	return touch(at, l), nil
}

// assign changes the fields of l that a request sets or clears, matching fields by name.
func assign(l *pb.Link, req proto.Message) {
	to := l.ProtoReflect()
	fields := to.Descriptor().Fields()

	if u, ok := req.(*pb.UpdateRequest); ok {
		for _, cleared := range u.GetClear() {
			if f := fields.ByTextName(cleared); f != nil {
				to.Clear(f)
			}
		}

		if u.GetPermanent() {
			l.ExpiresAt = nil
		}
	}

	req.ProtoReflect().Range(func(from protoreflect.FieldDescriptor, v protoreflect.Value) bool {
		if f := fields.ByName(from.Name()); f != nil {
			to.Set(f, v)
		}
		return true
	})
}

func (m *model) remove(at *models.ExecContext, a *pb.Address) (*pb.Outcome, error) {
	l, out, err := m.find(at, a)
	if l == nil {
		return out, err
	}
	m.drop(l)
	return outcome(at, l), nil
}

func (m *model) admit(at *models.ExecContext, req *pb.Admit) (*pb.Outcome, error) {
	l, out, err := m.find(at, req.Address)
	if l == nil {
		return out, err
	}

	counted := active(l) && !expired(at, l) && req.PasswordHash == l.Private.PasswordHash
	if counted {
		l.Clicks++
	}
	return &pb.Outcome{Link: outcome(at, l).Link, Counted: counted}, nil
}

func (m *model) claim(at *models.ExecContext, req *pb.Claim) (*pb.Outcome, error) {
	a := address{req.Pointer.Ref.Domain, req.Code}
	if exists(at, m.original[a]) {
		return nil, errConflict
	}

	if p := m.pointers[a]; p != nil && !proto.Equal(p, req.Pointer) {
		return &pb.Outcome{Pointer: p}, nil
	}

	m.drop(m.original[a])
	m.pointers[a] = req.Pointer
	return &pb.Outcome{}, nil
}

func (m *model) fence(at *models.ExecContext, req *pb.Claim) (*pb.Outcome, error) {
	switch l := m.byRef(req.Pointer.Ref); {
	case !exists(at, l):
	case l.ShortCode == req.Code:
		return outcome(at, l), nil
	case l.Private.Epoch == req.Pointer.Epoch:
		l.Private.Epoch++
		m.revision++
	}
	return &pb.Outcome{}, nil
}

func (m *model) release(_ *models.ExecContext, req *pb.Claim) (*pb.Outcome, error) {
	if a := (address{req.Pointer.Ref.Domain, req.Code}); proto.Equal(m.pointers[a], req.Pointer) {
		delete(m.pointers, a)
	}
	return &pb.Outcome{}, nil
}

// backfill models a command that searches send in two cases: after a split, to recount an index term that has many links; and
// to complete the index of a shard whose first row was a pointer. It changes no link.
func (m *model) backfill(_ *models.ExecContext, req *pb.Backfill) (*pb.Head, error) {
	if len(req.Term) > 0 {
		return &pb.Head{}, nil
	}
	m.indexed = m.indexed || len(m.pointers) > 0
	return &pb.Head{LastId: m.lastID, Revision: m.revision}, nil
}

// byKey returns the link for a key that touch passed to ScheduleSweep, or nil.
func (m *model) byKey(key string) *pb.Link {
	id, _ := strconv.ParseUint(key, 10, 64)
	return m.links[id]
}

// Sweep implements models.Sweeper.
func (m *model) Sweep(at *models.ExecContext, key string) {
	if l := m.byKey(key); !exists(at, l) {
		m.drop(l)
	}
}

// Rows implements models.Model. Besides links and pointers, a shard stores the head row, the ring buffer of changes, an
// index entry for each term of each link, and a count for each term. Reuse terms, which index reusable links, have no count.
func (m *model) Rows() int {
	rows := len(m.links) + len(m.pointers) + int(min(m.revision, links.ChangesKept))
	if m.lastID > 0 || m.indexed {
		rows++
	}

	for _, l := range m.links {
		if reusable(l) {
			rows++
		}
	}

	terms := m.indexTerms()
	counted := slices.Concat(terms, m.splitOffTerms)
	slices.Sort(counted)
	return rows + len(terms) + len(slices.Compact(counted))
}

// indexTerms returns the index terms of all links, except reuse terms. A term appears once for each link that has it.
func (m *model) indexTerms() (terms []string) {
	for _, l := range m.links {
		terms = append(terms, "all", "domain "+l.Domain)
		if l.UserId != "" {
			terms = append(terms, "user "+l.UserId)
		}
		for _, tag := range l.Tags {
			terms = append(terms, "tag "+tag)
		}
	}
	return terms
}
