package limits

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/anishathalye/porcupine"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Each resource has one policy with a per-client limit.
const (
	resourceSum     = "sum"     // never denies, and its window never ends: the count is the sum of all checks
	resourceReserve = "reserve" // like resourceSum, but for reservations and recorded tokens
	resourceLease   = "lease"
	resourceSlots   = "slots"
	resourceChanged = "changed" // the workload updates its policy during the test
)

var (
	simPolicies = []*pb.CreatePolicyRequest{
		{Name: resourceSum, Algorithm: "fixed_window", RateLimit: 1_000_000, TimeWindow: endlessWindowSeconds},
		{Name: resourceReserve, Algorithm: "fixed_window", RateLimit: 1_000_000, TimeWindow: endlessWindowSeconds},
		{Name: "token_bucket", Algorithm: "token_bucket", RateLimit: 20, TimeWindow: 60, BurstCapacity: 10},
		{Name: "sliding_window", Algorithm: "sliding_window", RateLimit: 15, TimeWindow: 60},
		{Name: "sliding_log", Algorithm: "sliding_log", RateLimit: 10, TimeWindow: 45},
		{Name: "fixed_window", Algorithm: "fixed_window", RateLimit: 12, TimeWindow: 30},
		{Name: "leaky_bucket", Algorithm: "leaky_bucket", RateLimit: 10, TimeWindow: 60, BurstCapacity: 5},
		{Name: resourceLease, Algorithm: "token_bucket", RateLimit: 30, TimeWindow: 60, BurstCapacity: 20},
		{Name: resourceSlots, Algorithm: "concurrency", RateLimit: 3, TimeWindow: 20},
		{Name: resourceChanged, Algorithm: "fixed_window", RateLimit: 10, TimeWindow: 30},
	}
	// simCheckResources are the resources from which ordinary checks pick at random.
	simCheckResources = []string{"token_bucket", "sliding_window", "sliding_log", "fixed_window", "leaky_bucket", resourceLease, resourceChanged}
	// simLinearizableResources are the resources whose linearizability Porcupine can verify, because callers only check, read and reset them.
	simLinearizableResources = []string{resourceSum, "token_bucket", "sliding_window", "sliding_log", "fixed_window", "leaky_bucket"}
	// simClientIDs are the client IDs in requests. There are only a few, so that callers contend for the same counters.
	simClientIDs = []string{"ann", "bob", "cid", "dot"}
)

// reservationTTL is how long reservations last if they are not settled.
const reservationTTL = 20 * time.Second

// simLoad is the workload for simulations. It exercises every operation and every algorithm, and keeps updating one policy.
type simLoad struct {
	admin            *client.Client
	changingPolicyID string        // the id of the policy for resourceChanged
	changes          atomic.Uint32 // number of requested changes
}

func newSimLoad() models.Load { return &simLoad{} }

// Prepare implements models.Preparer. It creates the policies and uses each limit once, so that the model knows the
// limits of later queries.
func (l *simLoad) Prepare(ctx context.Context, proc *models.Process) error {
	l.admin = proc.Client
	for _, req := range simPolicies {
		p, err := CreateAndAssignPolicy(ctx, l.admin, &pb.CreatePolicyRequest{
			Name: req.Name, Algorithm: req.Algorithm, RateLimit: req.RateLimit, TimeWindow: req.TimeWindow, BurstCapacity: req.BurstCapacity, OnUnavailable: "deny",
		})
		if err != nil {
			return err
		}
		if req.Name == resourceChanged {
			l.changingPolicyID = p.PolicyId
		}
	}

	for _, resource := range append(slices.Clone(simCheckResources), resourceSum) {
		for _, clientID := range simClientIDs {
			_, _ = decide(proc, KindCheck, sdklimits.Request{Client: clientID, Resource: resource, Weight: 1}) // the history records the outcome
		}
	}
	return nil
}

// Callers implements models.Load: two of eight callers only read.
func (l *simLoad) Callers() []models.Caller {
	reader := models.Caller{ReadOnly: true, Step: l.read}
	writer := models.Caller{Step: l.step}
	return append([]models.Caller{reader, reader}, slices.Repeat([]models.Caller{writer}, 6)...)
}

// request returns a request for a random client and resource.
func (l *simLoad) request(proc *models.Process) sdklimits.Request {
	return sdklimits.Request{
		Client: simClientIDs[proc.Rand.IntN(len(simClientIDs))], Weight: uint32(1 + proc.Rand.IntN(3)), Resource: simCheckResources[proc.Rand.IntN(len(simCheckResources))],
	}
}

func (l *simLoad) read(proc *models.Process) error {
	if req := l.request(proc); proc.Rand.IntN(3) > 0 {
		_, err := decide(proc, KindPeek, req)
		return err
	} else {
		return l.status(proc, req)
	}
}

func (l *simLoad) status(proc *models.Process, req sdklimits.Request) error {
	return proc.Do(Op{Kind: KindStatus, Request: req, Limited: true}, func(ctx context.Context) (any, error) {
		status, err := proc.Client.Limits().GetStatus(ctx, req)
		if err != nil {
			return nil, err
		}
		return status.Limits, nil
	})
}

// step runs one random operation. The case bounds are cumulative percentages.
func (l *simLoad) step(proc *models.Process) (err error) {
	req := l.request(proc)
	switch n := proc.Rand.IntN(100); {
	case n < 30:
		req.Resource = resourceSum
		_, err = decide(proc, KindCheck, req)
	case n < 60:
		_, err = decide(proc, KindCheck, req)
	case n < 70:
		req.Resource, req.Weight = resourceReserve, uint32(1+proc.Rand.IntN(9))
		if proc.Rand.IntN(4) == 0 {
			err = l.record(proc, req)
		} else {
			err = l.reserve(proc, req)
		}
	case n < 80:
		req.Resource = resourceLease
		for range 1 + proc.Rand.IntN(8) { // several requests in a row, so that one lease serves more than one
			req.Weight = uint32(1 + proc.Rand.IntN(2))
			_, err = decide(proc, KindLease, req)
			time.Sleep(time.Duration(proc.Rand.IntN(200)) * time.Millisecond)
		}
	case n < 88:
		req.Resource = resourceSlots
		req.Weight = 1
		err = l.acquireAndRelease(proc, req)
	case n < 94:
		_, err = decide(proc, KindPeek, req)
	case n < 97:
		req.Resource = resourceSum
		err = l.status(proc, req)
	case n < 98:
		err = proc.Do(Op{Kind: KindReset, Request: req, Limited: true}, func(ctx context.Context) (any, error) { return proc.Client.Limits().Reset(ctx, req) })
	default:
		n := l.changes.Add(1)
		rate, text := 5+n%10, fmt.Sprint("change ", n) // a unique description, because a no-op update creates no revision
		err = proc.Do(PolicyOp{l.changingPolicyID, rate}, func(ctx context.Context) (any, error) {
			// The SDK has no method for this, and only its retrying connection tells a failure from an unknown outcome.
			api := pb.NewPoliciesClient(l.admin.Conn().(*conn.Conn).Retrying())
			return api.UpdatePolicy(ctx, &pb.UpdatePolicyRequest{PolicyId: l.changingPolicyID, RateLimit: &rate, Description: &text})
		})
	}

	return err
}

func (l *simLoad) reserve(proc *models.Process, req sdklimits.Request) error {
	var r *sdklimits.Reservation
	err := proc.Do(Op{Kind: KindReserve, Request: req, Limited: true}, func(ctx context.Context) (any, error) {
		var err error
		if r, err = proc.Client.Limits().Reserve(ctx, req, &sdklimits.ReserveOptions{TTL: reservationTTL}); err != nil {
			return nil, err
		}
		return r.Decision, nil
	})

	if r == nil || r.ID == "" {
		return err
	}

	time.Sleep(time.Duration(proc.Rand.IntN(2000)) * time.Millisecond)
	switch proc.Rand.IntN(4) {
	case 0:
		return nil // the reservation expires
	case 1:
		return proc.Do(Op{Kind: KindRefund, Request: req, Limited: true}, func(ctx context.Context) (any, error) { return nil, r.Refund(ctx) })
	default:
		actual := uint32(proc.Rand.IntN(12))
		return proc.Do(Op{Kind: KindCommit, Request: req, Actual: actual, Limited: true}, func(ctx context.Context) (any, error) { return nil, r.Commit(ctx, actual) })
	}
}

func (l *simLoad) record(proc *models.Process, req sdklimits.Request) error {
	return proc.Do(Op{Kind: KindRecord, Request: req, Actual: req.Weight, Limited: true}, func(ctx context.Context) (any, error) {
		return proc.Client.Limits().Record(ctx, req, int32(req.Weight))
	})
}

func (l *simLoad) acquireAndRelease(proc *models.Process, req sdklimits.Request) error {
	d, err := decide(proc, KindCheck, req)
	if d.ReleaseToken == "" {
		return err
	}
	time.Sleep(time.Duration(proc.Rand.IntN(3000)) * time.Millisecond)
	return release(proc, req, d.ReleaseToken)
}

// HitHotKey implements models.Overloader.
func (l *simLoad) HitHotKey(ctx context.Context, cl *client.Client, _ uint32) {
	_, _ = cl.Limits().Check(ctx, sdklimits.Request{Client: "all", Resource: resourceSum})
}

// MayFail implements models.FailureAllower. The SDK waits only two seconds for a lease, and has no fallback until it has
// received its first lease. A policy update is a raw gRPC call to one node, so it fails if that node crashes or is partitioned.
func (l *simLoad) MayFail(op *history.Op) bool {
	switch in := op.Input.(type) {
	case Op:
		return in.Kind == KindLease
	case PolicyOp:
		return true
	}
	return false
}

// Finish implements models.Finisher: it compares the counters of resourceSum and resourceReserve, and the history of the
// updated policy, with the responses to clients.
// All reservations must have been settled or have expired.
func (l *simLoad) Finish(ctx context.Context, proc *models.Process) (j models.CheckResult) {
	ops := proc.History.Ops()
	want := simSums(ops)
	for _, resource := range []string{resourceSum, resourceReserve} {
		for _, clientID := range simClientIDs {
			d, err := proc.Client.Limits().Peek(ctx, sdklimits.Request{Client: clientID, Resource: resource})
			if err != nil || len(d.Limits) != 1 {
				j.Violations = append(j.Violations, models.Violationf(models.KindSum, "read %s of %s: %d limits, %v", resource, clientID, len(d.Limits), err))
				continue
			}

			if b, used := want[resource+"/"+clientID], uint64(d.Limits[0].Used); !b.Contains(used) {
				j.Violations = append(j.Violations, models.Violationf(models.KindSum, "%s of %s has count %d, but %d was acknowledged and another %d has an unknown outcome; operations that did not succeed: %s",
					resource, clientID, used, b.Min, b.Max-b.Min, describeUnsuccessfulOps(ops, resource, clientID)))
			}
		}
	}

	j.Violations = append(j.Violations, checkPolicyHistory(ctx, l.admin, l.changingPolicyID, ops)...)
	return j
}

// simSums returns the bounds of the counters whose windows never end, by resource and client.
func simSums(ops []history.Op) map[string]models.Bounds {
	all := make(map[string]models.Bounds)
	for _, op := range ops {
		in, ok := op.Input.(Op)
		if !ok {
			continue
		}

		key := in.Request.Resource + "/" + in.Request.Client
		switch {
		case in.Kind == KindCheck && in.Request.Resource == resourceSum:
			all[key] = all[key].With(uint64(in.Request.Weight), op.Outcome)
		case in.Kind == KindCommit, in.Kind == KindRecord:
			all[key] = all[key].With(uint64(in.Actual), op.Outcome)
		}
	}

	return all
}

// describeUnsuccessfulOps lists the operations on a counter that failed or whose outcome is unknown.
func describeUnsuccessfulOps(ops []history.Op, resource, clientID string) string {
	var b strings.Builder
	for _, op := range ops {
		if in, ok := op.Input.(Op); ok && op.Outcome != history.Definite && in.Request.Resource == resource && in.Request.Client == clientID {
			fmt.Fprintf(&b, "\n%v %v to %v: %s %d, %d: %s (%+v)", op.Outcome, op.Call, op.Return, in.Kind, in.Request.Weight, in.Actual, op.Error, op.Trace)
		}
	}
	return b.String()
}

// simRules returns the rules of the policies that do not change.
func simRules() map[string]limits.Params {
	all := rulesOf(simPolicies...)
	delete(all, resourceChanged)
	return all
}

// Judge implements models.Judge.
func (l *simLoad) Judge(ops []history.Op, at models.ShardTimes) models.CheckResult {
	return checkOverAdmission(ops, simRules(), at)
}

// CountUnexpectedUnverifiable implements models.UnverifiableCounter. Queries on resourceChanged are expected to be
// unverifiable, because the model cannot know which version of the policy applied.
func (l *simLoad) CountUnexpectedUnverifiable(_ []history.Op, unclear []*history.Op) (n int) {
	for _, op := range unclear {
		if in, ok := op.Input.(Op); ok && in.Request.Resource != resourceChanged {
			n++
		}
	}
	return n
}

// Sequences implements models.Sequencer. The state of a window or bucket depends on when an operation took effect, so
// operations after an unknown outcome are checked only for resourceSum, whose window never ends.
func (l *simLoad) Sequences() models.LinearizabilitySpec {
	rules := simRules()
	resource := func(op *history.Op) string { return op.Input.(Op).Request.Resource }
	return models.LinearizabilitySpec{
		Key: func(op *history.Op) (string, bool) {
			in, ok := op.Input.(Op)
			return in.Request.Resource + "/" + in.Request.Client, ok && slices.Contains(simLinearizableResources, in.Request.Resource)
		},
		Model: func(_ string, ops []*history.Op) (porcupine.Model, bool) {
			p := rules[resource(ops[0])]
			return Sequence(p), CanCheckSequence(p, ops)
		},
		StopAt: func(op *history.Op) bool { return op.Outcome == history.Unknown && resource(op) != resourceSum },
	}
}
