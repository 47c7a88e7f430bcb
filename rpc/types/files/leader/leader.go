// Package leader runs the leader jobs for files: it enqueues a task for each processing step (such as a virus scan) that is due, fails
// the steps whose tasks finished without reporting a result, and delivers webhook events. Every action can be repeated safely, so a
// deposed leader does no harm.
package leader

import (
	"context"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/files/secret"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

// leadershipCheckInterval is how often the node checks which shards it leads.
const leadershipCheckInterval = 250 * time.Millisecond

// Leader runs the jobs for all shards that its node leads. It starts no goroutines until files are in use.
type Leader struct {
	node            serve.Node
	log             *slog.Logger
	tasks           queuespb.TasksClient
	spaces          *space.Set
	signer          *secret.Signer
	webhookOutcomes *prometheus.CounterVec
}

// Start runs the jobs until env.Table is closed.
func Start(env serve.Env, blobStore *blobs.Store, spaces *space.Set, signer *secret.Signer) {
	l := &Leader{node: env.Node, log: env.Log, tasks: queuespb.NewTasksClient(env.API), spaces: spaces, signer: signer}
	l.webhookOutcomes = env.NewCounterVec("holdfast_files_webhooks_total",
		"Calls to the webhooks of spaces: sent, failed, or failed for the last time (dropped).", "outcome")

	env.OnClose(leaderjob.Start(context.Background(), env.Node, secret.Settings.Name, leadershipCheckInterval,
		l.lead, blobStore.EmptyTrash, blobStore.PurgeWhenLowOnSpace))
}

// term is the state of the job for one shard while this node leads it.
type term struct {
	*Leader
	ctx     context.Context
	replica serve.Replica
	// deliveries has a queue of file ids for each space, so that a slow webhook delays neither steps nor other webhooks.
	deliveries sync.Map // space name → *leaderjob.Queue
	// catalogSynced is true once this node has applied all catalog changes made before it became the shard's leader.
	catalogSynced atomic.Bool
}

// lead is the leaderjob.Job for one shard. It processes the shard's outbox until this node loses leadership.
func (l *Leader) lead(ctx context.Context, _ uint32, r serve.Replica) {
	t := &term{Leader: l, ctx: ctx, replica: r}
	leaderjob.Loop{TypeID: pb.TypeID, EventPrefix: machine.EventPrefix, Scan: t.scan, Visit: t.visit}.Run(ctx, r)

	for _, queue := range t.deliveries.Range { // complete, because only the loop adds queues
		queue.(*leaderjob.Queue).Wait()
	}
}

// queueDelivery adds a file to the deliveries of its space.
func (t *term) queueDelivery(space, id string) {
	// Look first, because a queue that is never used still stays registered with a test's clock until the term ends.
	queue, ok := t.deliveries.Load(space)
	if !ok {
		queue, _ = t.deliveries.LoadOrStore(space, leaderjob.NewQueue(t.ctx, func(ctx context.Context, id string) (time.Duration, error) {
			return leaderjob.NoRequeue, t.process(ctx, id, true)
		}))
	}
	queue.(*leaderjob.Queue).Add(id)
}

func (t *term) visit(ctx context.Context, id string) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	return leaderjob.NoRequeue, t.process(ctx, id, false)
}

// scan lists the files in the shard's outbox.
func (t *term) scan(ctx context.Context, add func(id string)) error {
	for after := new(state.Ids); ; {
		page, err := calls.QueryReplica[state.Ids](ctx, t.replica, store.Call(machine.OpTodo, after))
		if err != nil {
			return err
		}

		for _, id := range page.Ids {
			add(string(id))
		}

		if len(page.Ids) < machine.TodoPageSize {
			return nil
		}
		after.Ids = page.Ids[len(page.Ids)-1:]
	}
}

// process performs the pending work for a file. If that includes a webhook delivery and mayDeliver is false, it moves the file to
// t.deliveries.
func (t *term) process(ctx context.Context, id string, mayDeliver bool) error {
	row, err := calls.QueryReplica[state.Appended](ctx, t.replica, store.Call(machine.OpRow, &state.Ref{File: []byte(id)}))
	if serve.CodeOf(err) == fsm.Moved {
		return nil // after a split, the new shard's leader handles the file
	}

	f := row.GetFile()
	if err != nil || !f.GetTodo() {
		return err
	}

	outcome := &state.Checked{File: f.Id, Revision: f.Revision}
	if outcome.Started, err = t.reconcileSteps(ctx, f); err != nil {
		t.log.Debug("cannot start or check the steps of a file; will retry", "error", err)
		return err
	}

	if f.Notice != "" {
		settings, err := t.spaceOf(ctx, f)
		switch {
		case err != nil:
			return err
		case settings.GetWebhookUrl() != "" && !mayDeliver:
			t.queueDelivery(f.Space, id)
			return nil
		case settings.GetWebhookUrl() == "" || t.deliverEvent(ctx, settings, f):
			outcome.Noticed = f.Notice
		}
	}

	_, err = store.Do[state.Empty](ctx, t.node, machine.OpChecked, outcome)
	return err
}

// spaceOf returns the file's space. The first call in a term catches up with the catalog, so that a node with a stale view does not
// drop an event because it has not seen the webhook yet.
func (t *term) spaceOf(ctx context.Context, f *state.File) (*pb.FileSpace, error) {
	if !t.catalogSynced.Load() {
		if err := serve.AwaitCatalog(ctx, t.node); err != nil {
			return nil, err
		}
		t.catalogSynced.Store(true)
	}
	return t.spaces.Of(f.Space), nil
}
