package queues

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"sync"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/workflows"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// A queue enforces its own quota on Enqueue. Tasks from follow-ups, workflows and schedules come from other shards and cannot be
// rejected on arrival, so they are checked at the source against this node's cached usage of the target queue.

const (
	// usageTTL is how long the cached usage of a queue is used before it is refreshed.
	usageTTL = time.Second
	// usageRefreshWait is how long a workflow or a schedule waits for a refresh, so that an unresponsive shard does not block it.
	usageRefreshWait = 200 * time.Millisecond
	// maxCachedUsages limits the number of queues in the usage cache.
	maxCachedUsages = 10_000
	// maxQuotaBytes is the largest allowed max_bytes. It is low enough that multiplying a quota cannot overflow.
	maxQuotaBytes = 1 << 52
)

// usageCache caches the quota usage of queues. It never waits long for a refresh, because an unresponsive shard must not delay commands
// for other shards.
type usageCache struct {
	engine *Engine
	reads  *leaderjob.Queue

	mu      sync.Mutex
	byQueue map[string]queueUsage
}

type queueUsage struct {
	requestedAt time.Time
	// enqueueErr and followUpErr are the quota errors that a new task and a follow-up would get, respectively. Each is nil if the task
	// would be accepted.
	enqueueErr, followUpErr error
}

func newUsageCache(ctx context.Context, e *Engine) *usageCache {
	u := &usageCache{engine: e, byQueue: make(map[string]queueUsage)}
	u.reads = leaderjob.NewQueue(ctx, u.read)
	return u
}

// of returns the cached usage of a queue. A stale entry is refreshed for later calls.
func (u *usageCache) of(queue string) queueUsage {
	known, stale := u.lookUp(queue)
	if stale {
		u.reads.Add(queue)
	}
	return known
}

// checkQuota returns an error if one of the queues has reached its quota. It waits briefly for stale entries to be refreshed.
func (u *usageCache) checkQuota(ctx context.Context, names ...string) error {
	ctx, cancel := context.WithTimeout(ctx, usageRefreshWait)
	defer cancel()

	for _, queue := range names {
		if _, stale := u.lookUp(queue); stale && !u.refresh(ctx, queue) {
			u.reads.Add(queue)
		}
		if err := u.of(queue).enqueueErr; err != nil {
			return err
		}
	}
	return nil
}

// lookUp returns the cached usage of a queue. If stale is true, the caller must refresh it. stale is true for at most one call per queue
// and usageTTL.
func (u *usageCache) lookUp(queue string) (known queueUsage, stale bool) {
	u.mu.Lock()
	defer u.mu.Unlock()

	known = u.byQueue[queue]
	if time.Since(known.requestedAt) < usageTTL {
		return known, false
	}
	if len(u.byQueue) >= maxCachedUsages {
		maps.DeleteFunc(u.byQueue, func(_ string, old queueUsage) bool { return time.Since(old.requestedAt) > serve.RequestTimeout })
	}
	if len(u.byQueue) >= maxCachedUsages && known.requestedAt.IsZero() {
		return known, false
	}

	known.requestedAt = time.Now()
	u.byQueue[queue] = known
	return known, true
}

func (u *usageCache) read(ctx context.Context, queue string) (time.Duration, error) {
	u.refresh(ctx, queue) // if it fails, a later lookup triggers another refresh
	return leaderjob.NoRequeue, nil
}

// refresh reads the usage of a queue, and reports whether its shard responded.
func (u *usageCache) refresh(ctx context.Context, queue string) bool {
	info := &state.QueueInfo{}
	if u.engine.Do(ctx, routing.Slot(queue), queues.OpGetQueue, &state.QueueRef{Queue: queue}, info) != nil {
		return false
	}

	u.mu.Lock()
	defer u.mu.Unlock()
	u.byQueue[queue] = queueUsage{u.byQueue[queue].requestedAt, queues.CheckQuota(info, 1), queues.CheckQuota(info, queues.FollowUpFactor)}
	return true
}

// fullQueues returns the names of up to two target queues that are too full for a follow-up, joined in one string. The shard ignores the
// string if it is just the name of the completed task's own queue, whose quota the shard checks itself. This node does not know which
// queue that is, so a single name could hide a second full queue.
func (u *usageCache) fullQueues(followUps []*state.NewTask) string {
	var first string
	for _, t := range followUps {
		switch {
		case t.Queue == "" || t.Queue == first || u.of(t.Queue).followUpErr == nil:
		case first == "":
			first = t.Queue
		default:
			return first + " or\t" + t.Queue // no name contains a tab
		}
	}
	return first
}

// quota validates max_tasks and max_bytes, and returns them as queue settings.
func (c *checker) quota(maxTasks *uint32, maxBytes *float64) *state.Settings {
	s := &state.Settings{}
	if maxTasks != nil {
		s.MaxTasks = new(uint64(*maxTasks))
	}

	if maxBytes != nil {
		if whole := *maxBytes >= 0 && *maxBytes <= maxQuotaBytes && *maxBytes == math.Trunc(*maxBytes); !whole {
			c.Failf("max_bytes is %v: use a whole number of bytes, or 0 for no limit", *maxBytes)
		}
		s.MaxBytes = new(uint64(*maxBytes))
	}
	return s
}

// addQuota validates the quota fields of req and copies them to command. Changing a quota requires admin access to all queues.
func (e *Engine) addQuota(ctx context.Context, req *pb.ConfigureRequest, command *state.Configure) error {
	own := req.MaxTasks != nil || req.MaxBytes != nil
	switch {
	case !own && !req.DefaultQuota:
		return nil
	case own && req.DefaultQuota:
		return serve.Invalidf("default_quota cannot be combined with max_tasks or max_bytes")
	case !serve.AllHaveLevel(e.node, fsm.FairShareLevel):
		return fmt.Errorf("%w: the quota of a queue", fsm.ErrTooNew)
	}

	var c checker
	quota := c.quota(req.MaxTasks, req.MaxBytes)
	command.Settings.MaxTasks = quota.MaxTasks
	command.Settings.MaxBytes = quota.MaxBytes
	command.DefaultQuota = req.DefaultQuota
	return cmp.Or(tenant.From(ctx, access.Admin, access.Queues).Allow("*"), c.Err) // otherwise a tenant could lift its own quota
}

func (e *Engine) setDefaultQuota(ctx context.Context, req *pb.Quota) (*pb.Quota, error) {
	var c checker
	quota := c.quota(req.MaxTasks, req.MaxBytes)
	if req.MaxTasks == nil && req.MaxBytes == nil {
		c.Failf("nothing to change: set max_tasks or max_bytes")
	}

	if c.Err != nil {
		return nil, c.Err
	}

	err := serve.AllShards(ctx, e.node, func(ctx context.Context, shard uint32) error {
		_, err := calls.DoInShard[state.Settings](ctx, e.node, shard, calls.New(queues.TypeID, queues.OpSetDefaultQuota, quota))
		return err
	})
	if err != nil {
		return nil, serve.Errorf(serve.OutcomeUnknown, "not all shards have the quota: repeat the request: %v", err)
	}

	return e.getDefaultQuota(ctx, nil)
}

func (e *Engine) getDefaultQuota(ctx context.Context, _ *pb.GetDefaultQuotaRequest) (*pb.Quota, error) {
	s := &state.Settings{}
	if err := e.Do(ctx, 0, queues.OpGetDefaultQuota, &state.Empty{}, s); err != nil {
		return nil, err
	}
	if s.MaxBytes == nil && serve.AllHaveLevel(e.node, fsm.IsolationLevel) {
		s.MaxBytes = new(uint64(queues.BuiltinMaxBytes))
	}
	return &pb.Quota{MaxTasks: new(uint32(s.GetMaxTasks())), MaxBytes: new(float64(s.GetMaxBytes()))}, nil
}

// checkQuotas returns an error if a new workflow has a task for a queue that is full. Resubmitting an existing workflow is always
// allowed.
func (e *Engine) checkQuotas(ctx context.Context, w *state.Workflow) error {
	names := make([]string, len(w.Members))
	for i, m := range w.Members {
		names[i] = m.Queue
	}

	full := e.usage.checkQuota(ctx, names...)
	if full == nil {
		return nil
	}

	err := e.Do(ctx, uint16(w.Ref.Slot), workflows.OpGet, w.Ref, &state.Workflow{})
	if serve.CodeOf(err) == fsm.NotFound {
		return full
	}
	return err
}
