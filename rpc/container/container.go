// Package container manages the settings of containers: file spaces, activity projects, metric databases and autocomplete indexes. A
// container is a named catalog setting that owns data in the shards, and grants refer to it by name. docs/settings.md describes the
// behavior that this package gives all of them.
package container

import (
	"context"
	"crypto/rand"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

type pointer[T any] interface {
	*T
	proto.Message
}

// Message is a container in the API. Its scalar settings are optional fields, so that a request can omit them.
type Message interface {
	proto.Message
	GetQuotaBytes() int64
}

// Set is this node's view of the containers of one kind, which are stored as P and shown to clients as M. It is safe for concurrent
// use. Its writes return the same results when a request runs again after an interrupted attempt.
type Set[T any, P pointer[T], M Message] struct {
	// Settings stores the containers by name.
	Settings *serve.Settings[T, P]
	// Noun, such as "space", and the CreateCommand of the CLI are for error messages.
	Noun, CreateCommand string
	// A client needs CreateRole in Area to create a container.
	Area       access.Area
	CreateRole access.Role

	CheckName func(name string) error
	// Show returns a new message with the settings.
	Show func(stored serve.Setting[P]) M
	// Redact, if not nil, removes the optional fields that the client in ctx may not see. They must be absent, because a put that sends
	// back a zero would remove the setting.
	Redact func(ctx context.Context, shown M)
	// Deleting returns the field that DeleteWithData sets. It is nil for a kind that does not use DeleteWithData.
	Deleting func(P) *bool
}

// IsLive reports whether a container exists and is not being deleted. stored may be nil.
func (s *Set[T, P, M]) IsLive(stored P) bool {
	return stored != nil && (s.Deleting == nil || !*s.Deleting(stored))
}

// ErrNotFound returns the error for a container that does not exist.
func (s *Set[T, P, M]) ErrNotFound(name string) error {
	return serve.Errorf(serve.NotFound, "there is no %s %q: create it with %s", s.Noun, name, s.CreateCommand)
}

// Find returns a live container, or a NotFound error.
func (s *Set[T, P, M]) Find(ctx context.Context, name string) (none serve.Setting[P], _ error) {
	if stored, _ := s.Settings.Get(name); s.IsLive(stored.Value) {
		return stored, nil
	}
	if err := s.CheckName(name); err != nil {
		return none, err
	}

	// The cache may be stale, and clients do not retry a NotFound error.
	if err := s.Settings.CatchUp(ctx); err != nil {
		return none, err
	}

	switch stored, exists := s.Settings.Get(name); {
	case !exists:
		return none, s.ErrNotFound(name)
	case !s.IsLive(stored.Value):
		return none, serve.Errorf(serve.NotFound, "the %s %q is being deleted: if that has failed, delete it again", s.Noun, name)
	default:
		return stored, nil
	}
}

// Get is like Find, but returns the container as the client sees it.
func (s *Set[T, P, M]) Get(ctx context.Context, name string) (none M, _ error) {
	stored, err := s.Find(ctx, name)
	if err != nil {
		return none, err
	}
	return s.show(ctx, stored), nil
}

// show completes the result of Show with the revision, and with zeros for absent fields, which JSON would omit.
func (s *Set[T, P, M]) show(ctx context.Context, stored serve.Setting[P]) M {
	shown := s.Show(stored)
	m := shown.ProtoReflect()
	fields := m.Descriptor().Fields()
	m.Set(fields.ByName(revisionField), protoreflect.ValueOfUint32(uint32(stored.Revision)))

	for i := range fields.Len() {
		if f := fields.Get(i); f.HasOptionalKeyword() && !m.Has(f) {
			m.Set(f, f.Default())
		}
	}

	if s.Redact != nil {
		s.Redact(ctx, shown)
	}
	return shown
}

// List returns one page of the containers that the client may read, sorted by name. It includes those whose deletion is unfinished,
// so that an operator can find them.
func (s *Set[T, P, M]) List(ctx context.Context, pageSize uint32, token string) (page []M, nextToken string, _ error) {
	size, err := serve.PageSize(pageSize)
	if err != nil {
		return nil, "", err
	}
	if err := serve.CheckText("page_token", token); err != nil {
		return nil, "", err
	}

	readable := tenant.From(ctx, serve.Read, s.Area)
	bytes := 0
	for _, stored := range s.Settings.All() {
		if stored.Name <= token || !readable.Has(stored.Name) {
			continue
		}
		if len(page) == size || bytes >= serve.MaxPageBytes {
			return page, token, nil
		}

		page = append(page, s.show(ctx, stored))
		bytes += proto.Size(stored.Value)
		token = stored.Name
	}
	return page, "", nil
}

// Put creates or changes a container, and returns its previous value, which is nil for a new one, and the response. If revision is
// not nil, the container must have it. build returns the value that replaces old, which it must not modify. build may be called several
// times or not at all, so warnings must be derived from the results of Put.
func (s *Set[T, P, M]) Put(ctx context.Context, name string, revision *uint32, build func(old P) (P, error)) (_ P, none M, _ error) {
	if err := s.CheckName(name); err != nil {
		return nil, none, err
	}

	old, stored, err := s.Settings.Swap(ctx, name, func(old serve.Setting[P]) (P, error) {
		if err := s.checkRevision(old, revision); err != nil {
			return nil, err
		}

		if old.Value == nil {
			if err := s.CheckFairShare(ctx); err != nil {
				return nil, err
			}
		} else if !s.IsLive(old.Value) {
			return nil, serve.Errorf(serve.Conflict, "the %s is being deleted: delete it again, and then create it", s.Noun)
		}
		return build(old.Value)
	})
	if err != nil {
		return nil, none, err
	}

	shown := s.show(ctx, stored)
	if old.Value != nil && s.Show(old).GetQuotaBytes() != 0 && shown.GetQuotaBytes() == 0 {
		serve.Warnf(ctx, "the %s no longer has a quota, and can fill the disks", s.Noun)
	}
	return old.Value, shown, nil
}

// CheckFairShare returns an fsm.Exhausted error if the client is a tenant that may not create another container.
func (s *Set[T, P, M]) CheckFairShare(ctx context.Context) error {
	own := tenant.From(ctx, s.CreateRole, s.Area)
	if own.All() {
		return nil
	}
	return s.Settings.CheckFairShare(func(other serve.Setting[P]) bool { return own.Owns(other.Name) })
}

// checkRevision returns a Conflict error unless expected is nil or the container's revision, which is 0 if it does not exist.
func (s *Set[T, P, M]) checkRevision(current serve.Setting[P], expected *uint32) error {
	switch {
	case expected == nil || *expected == uint32(current.Revision):
		return nil
	case current.Value == nil:
		return serve.Errorf(serve.Conflict, "the %s does not exist: to create it, leave out the revision or use 0", s.Noun)
	}
	return serve.Errorf(serve.Conflict, "the %s has revision %d, not %d: read it again", s.Noun, current.Revision, *expected)
}

// Delete deletes the setting of a container, and returns the results of serve.Settings.Swap. If revision is not nil, the container
// must have it. check, if not nil, can reject the deletion.
func (s *Set[T, P, M]) Delete(ctx context.Context, name string, revision *uint32, check func(P) error) (old, deletion serve.Setting[P], _ error) {
	return s.beginDeletion(ctx, name, revision, func(old P) (P, error) {
		if check == nil {
			return nil, nil
		}
		return nil, check(old)
	})
}

// beginDeletion checks a request to delete a container, and replaces the container with the result of next.
func (s *Set[T, P, M]) beginDeletion(ctx context.Context, name string, revision *uint32, next func(P) (P, error)) (old, stored serve.Setting[P], _ error) {
	if err := s.CheckName(name); err != nil {
		return old, stored, err
	}

	return s.Settings.Swap(ctx, name, func(old serve.Setting[P]) (P, error) {
		if old.Value == nil {
			return nil, serve.Errorf(serve.NotFound, "there is no %s %q", s.Noun, name)
		}

		// An unfinished deletion has changed the revision, and cannot be undone, so any request may finish it.
		if err := s.checkRevision(old, revision); err != nil && s.IsLive(old.Value) {
			return nil, err
		}
		return next(old.Value)
	})
}

// DeleteWithData marks a container as being deleted, calls drop to delete its data, and deletes its setting last. This order never
// leaves orphaned data. If revision is not nil, the container must have it.
func (s *Set[T, P, M]) DeleteWithData(ctx context.Context, name string, revision *uint32, drop func(P) error) error {
	_, marked, err := s.beginDeletion(ctx, name, revision, func(old P) (P, error) {
		marked := proto.CloneOf(old)
		*s.Deleting(marked) = true
		return marked, nil
	})
	if err != nil {
		return err
	}

	// An earlier attempt or another request may finish the deletion, after which the name can belong to a new container.
	isFinished := func(current serve.Setting[P]) bool { return !proto.Equal(current.Value, marked.Value) }
	if err := s.Settings.CatchUp(ctx); err != nil {
		return err
	}
	if current, _ := s.Settings.Get(name); isFinished(current) {
		return nil
	}

	switch err := drop(marked.Value); {
	case serve.CodeOf(err) == fsm.Fenced: // the dispatcher then waits for the attempt that has taken over
		return err
	case err != nil:
		return serve.Errorf(serve.Unavailable, "the %s is closed, but some of its data is left: delete it again (%v)", s.Noun, err)
	}

	_, _, err = s.Settings.Swap(ctx, name, func(current serve.Setting[P]) (P, error) {
		if isFinished(current) {
			return nil, s.ErrNotFound(name)
		}
		return nil, nil
	})
	return ignoreNotFound(err)
}

func ignoreNotFound(err error) error {
	if serve.KindOf(err) == serve.NotFound {
		return nil
	}
	return err
}

// RandomBytes returns n random bytes, for the id or the secret of a new container.
func RandomBytes(n int) []byte {
	b := make([]byte, n)
	_, _ = rand.Read(b) // never fails
	return b
}
