package flags

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/conn"
)

const (
	project = "load"
	// catchUpTimeout is how long an SDK or a node may take to reach a revision.
	catchUpTimeout = 30 * time.Second
	// minNodes is the minimum number of nodes that must respond at the end of a test run.
	minNodes = 3
)

// load is the workload of the test clients. All of them change and watch one small flag set.
type load struct {
	ids          atomic.Int64
	acknowledged atomic.Uint32 // the revision of a recent write
	sdks         sync.Map      // maps each *flags.Set to its name in violation messages

	mu           sync.Mutex
	observations []observation // not recorded in the history, which would count them as successful operations
}

func newLoad() models.Load { return &load{} }

// Callers implements models.Load.
func (l *load) Callers() []models.Caller {
	return []models.Caller{{Step: l.change}, {Step: l.change}, {Step: l.wait, ReadOnly: true}, {Step: l.observeAnyNode, ReadOnly: true}}
}

// record stores an observation and returns its revision.
func (l *load) record(v observation) uint32 {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.observations = append(l.observations, v)
	return v.revision
}

// sdk returns the flag set of a test client's SDK. From the first call on, every update of that set is recorded.
func (l *load) sdk(proc *models.Process) *flags.Set {
	f := proc.Client.Flags().Set(project, nil)
	who := "the SDK of " + proc.Name
	if _, known := l.sdks.LoadOrStore(f, who); !known {
		f.OnUpdate(func(flags.Update) { l.record(evaluate(context.Background(), f, who)) })
	}
	return f
}

// evaluate evaluates all flags. It retries until no update arrives in between, so that all values belong to one revision.
func evaluate(ctx context.Context, f *flags.Set, who string) observation {
	for {
		v := observation{source: who, revision: f.Revision()}
		for flag := range v.state {
			v.state[flag] = f.Int(ctx, strconv.Itoa(flag), 0, nil)
		}
		if f.Revision() == v.revision {
			return v
		}
	}
}

// change performs one random write.
func (l *load) change(proc *models.Process) error {
	actions := []action{put, put, put, apply, apply, prune, remove, kill, lift, lift, lift}
	w := write{actions[proc.Rand.IntN(len(actions))], proc.Rand.Perm(len(state{}))[:3], l.ids.Add(1)}
	if w.Action == prune && proc.OldRules { // skip pruning, because older nodes would delete killed flags too
		w.Action = apply
	}
	if w.Action != apply && w.Action != prune {
		w.Flags = w.Flags[:1]
	}

	return proc.Do(w, func(ctx context.Context) (any, error) {
		l.sdk(proc) // start recording the updates of this client

		resp, err := w.send(ctx, pb.NewFlagsClient(conn.Of(proc.Client.Conn()).Retrying()))
		if errors.Is(err, client.ErrNotFound) {
			return models.Rejection{Code: fsm.NotFound}, nil
		}
		if errors.Is(err, client.ErrInvalid) && strings.Contains(err.Error(), "is killed") { // the value that a killed flag serves cannot change
			return models.Rejection{Code: fsm.Invalid}, nil
		}
		if err == nil {
			l.acknowledged.Store(resp.GetRevision())
		}
		return resp.GetRevision(), err
	})
}

// send issues the write. The variant "on" has the value w.ID and "off" has -w.ID, so an evaluation shows which write defined the flag and
// whether the flag is killed.
//
// It uses the generated client with the SDK's retries, because the checker needs the revision of a deletion, and because waiting for the
// watch, as the SDK's writes do, would widen the interval in which the write may take effect.
func (w write) send(ctx context.Context, f pb.FlagsClient) (interface{ GetRevision() uint32 }, error) {
	key := strconv.Itoa(w.Flags[0])
	definition := fmt.Sprintf(`{"state": "ENABLED", "variants": {"on": %d, "off": %d}, "defaultVariant": "on"}`, w.ID, -w.ID)

	switch w.Action {
	case put:
		return f.Put(ctx, &pb.PutRequest{Project: project, Key: key, Definition: definition})
	case remove:
		return f.Delete(ctx, &pb.DeleteRequest{Project: project, Key: key, Lift: true})
	case kill, lift:
		return f.Kill(ctx, &pb.KillRequest{Project: project, Key: key, Lift: w.Action == lift})
	}

	var members []string
	for _, flag := range w.Flags {
		members = append(members, fmt.Sprintf(`"%d": %s`, flag, definition))
	}

	document := `{"flags": {` + strings.Join(members, ",") + `}}`
	return f.Apply(ctx, &pb.ApplyRequest{Project: project, Document: document, Prune: w.Action == prune})
}

// wait waits until the client's SDK has a recently acknowledged revision, and records what the SDK then serves.
func (l *load) wait(proc *models.Process) error {
	in := wait{l.acknowledged.Load()}
	return proc.Do(in, func(ctx context.Context) (any, error) {
		ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
		defer cancel()
		if err := l.sdk(proc).WaitFor(ctx, in.Revision); err != nil {
			return nil, err
		}
		return l.record(evaluate(ctx, l.sdk(proc), proc.Name)), nil
	})
}

// nodes yields the nodes that an SDK knows, in random order. Some may have left the cluster.
func nodes(c *client.Client) iter.Seq[grpc.ClientConnInterface] {
	return c.Conn().(interface {
		Nodes() iter.Seq[grpc.ClientConnInterface]
	}).Nodes()
}

// observeAnyNode calls observeNode on the nodes in random order until one responds.
func (l *load) observeAnyNode(proc *models.Process) (err error) {
	for node := range nodes(proc.Client) {
		if _, err = l.observeNode(context.Background(), node); err == nil {
			break
		}
	}
	return err
}

// observeNode records the flag values in a node's local copy, and returns their revision. Calls must not run concurrently,
// because observations must be recorded in the order in which they were served.
func (l *load) observeNode(ctx context.Context, node grpc.ClientConnInterface) (uint32, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	stream, err := pb.NewFlagsClient(node).Watch(ctx, &pb.WatchRequest{Project: project})
	if err != nil {
		return 0, err
	}

	u, err := stream.Recv()
	if err != nil {
		return 0, err
	}

	v := observation{source: "the node at " + node.(*grpc.ClientConn).Target(), revision: u.Revision}
	for _, item := range u.Items {
		var d struct{ Variants struct{ On int64 } }
		// A flag that cannot be parsed keeps the value 0, which judge reports as a violation.
		if flag, err := strconv.Atoi(item.Key); err == nil && json.Unmarshal([]byte(item.Definition), &d) == nil {
			if v.state[flag] = d.Variants.On; item.KilledVariant != "" {
				v.state[flag] *= -1
			}
		}
	}

	return l.record(v), nil
}

// Finish implements models.Finisher. All SDKs and nodes must reach the leader's revision.
func (l *load) Finish(ctx context.Context, proc *models.Process) (j models.CheckResult) {
	for begin := time.Now(); ; time.Sleep(100 * time.Millisecond) {
		err := l.checkConverged(ctx, proc)
		if err == nil {
			return j
		}

		if time.Since(begin) > catchUpTimeout {
			j.Violations = append(j.Violations, models.Violationf(models.KindFlag, "the flags do not converge: %v", err))
			return j
		}
	}
}

// checkConverged returns an error unless every SDK and every responding node has the latest revision.
func (l *load) checkConverged(ctx context.Context, proc *models.Process) error {
	last, err := l.sdk(proc).Export(ctx, nil)
	if err != nil {
		return err
	}

	want := max(last.Revision, l.acknowledged.Load())
	for f, who := range l.sdks.Range {
		if got := f.(*flags.Set).Revision(); got != want {
			return fmt.Errorf("%s has revision %d, want %d", who, got, want)
		}
	}

	responded := 0
	for node := range nodes(proc.Client) {
		if got, err := l.observeNode(ctx, node); err == nil {
			responded++
			if got != want {
				return fmt.Errorf("a node has revision %d, want %d", got, want)
			}
		}
	}

	if responded < minNodes {
		return fmt.Errorf("only %d nodes respond", responded)
	}
	return nil
}

// Judge implements models.Judge.
func (l *load) Judge(ops []history.Op, _ models.ShardTimes) models.CheckResult {
	l.mu.Lock()
	defer l.mu.Unlock()
	return judge(ops, l.observations)
}
