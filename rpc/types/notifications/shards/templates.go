package shards

import (
	"context"
	"sync"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/render"
)

// maxCachedBytes limits the total source size of the templates that a node caches, in bytes.
const maxCachedBytes = 8 << 20

// Templates reads templates and caches their compiled versions. It is safe for concurrent use.
type Templates struct {
	node      serve.Node
	scheduler *render.Scheduler
	versions  *budget.Cache[[2]string, *render.Template] // by id and version

	mu             sync.Mutex
	versionLookups map[string]*versionLookup // by id
}

// versionLookup is the singleflight state of the callers that are waiting for a template's current version.
type versionLookup struct {
	lock  chan struct{} // held by the caller that queries the shard
	count int           // the number of waiting callers
	// started counts the queries that have started. completed is the sequence number of the last query that succeeded, and version is its
	// result.
	started, completed uint64
	version            string
}

// NewTemplates returns an empty cache.
func NewTemplates(n serve.Node) *Templates {
	versions := budget.NewCache[[2]string, *render.Template](maxCachedBytes)
	return &Templates{node: n, scheduler: render.NewScheduler(), versions: versions, versionLookups: make(map[string]*versionLookup)}
}

// Current returns the latest version of a template. The read is linearizable.
func (t *Templates) Current(ctx context.Context, id string) (*render.Template, error) {
	version, err := t.currentVersion(ctx, id)
	if err != nil {
		return nil, err
	}
	return t.Version(ctx, id, version)
}

// currentVersion coalesces concurrent lookups into one query. To avoid stale reads, a caller only accepts the result of a query
// that started after the caller arrived.
func (t *Templates) currentVersion(ctx context.Context, id string) (string, error) {
	t.mu.Lock()
	r := t.versionLookups[id]
	if r == nil {
		r = &versionLookup{lock: make(chan struct{}, 1)}
		t.versionLookups[id] = r
	}

	r.count++
	startedBeforeArrival := r.started
	t.mu.Unlock()
	defer func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if r.count--; r.count == 0 {
			delete(t.versionLookups, id)
		}
	}()

	select {
	case r.lock <- struct{}{}:
		defer func() { <-r.lock }()
	case <-ctx.Done():
		return "", ctx.Err()
	}

	if r.completed > startedBeforeArrival {
		return r.version, nil
	}

	t.mu.Lock()
	r.started++
	t.mu.Unlock()

	ref, err := Do[state.TemplateRef](ctx, t.node, machine.OpVersion, &state.TemplateRef{Id: id})
	if err != nil {
		return "", err
	}

	r.completed = r.started
	r.version = ref.Version
	return ref.Version, nil
}

// Version returns the given version of a template. On a cache miss, it fetches and compiles it.
func (t *Templates) Version(ctx context.Context, id, version string) (*render.Template, error) {
	key := [2]string{id, version}
	if compiled := t.versions.Get(key); compiled != nil {
		return compiled, nil
	}

	source, err := Do[pb.Template](ctx, t.node, machine.OpTemplate, &state.TemplateRef{Id: id, Version: version})
	if err != nil {
		return nil, err
	}

	compiled, err := t.scheduler.Compile(source)
	if err != nil {
		return nil, serve.Invalidf("the stored template cannot be used: %v", err)
	}

	const overhead = 4 << 10 // the approximate size of a compiled template's function tables
	t.versions.Put(key, compiled, compiled.Source.SizeVT()+overhead)
	return compiled, nil
}

// Check returns an error of the kind serve.Invalid if a template must not be stored.
func (t *Templates) Check(ctx context.Context, source *pb.Template) error {
	if err := t.scheduler.Validate(ctx, source); err != nil {
		return RenderError(ctx, err)
	}
	return nil
}

// RenderError classifies an error from package render: serve.Unavailable if ctx is done, and serve.Invalid otherwise.
func RenderError(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return serve.Errorf(serve.Unavailable, "the template was not rendered in time: retry, or simplify the template")
	}
	return serve.Invalidf("%v", err)
}
