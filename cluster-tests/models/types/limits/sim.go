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
)

// Each resource has one policy, which counts by client.
const (
	resourceSum     = "sum"     // never denies, and its window never ends: the count is the sum of all checks
	resourceReserve = "reserve" // the same, for reservations and recorded tokens
	resourceLease   = "lease"
	resourceSlots   = "slots"
	resourceChanged = "changed" // its policy changes
)

var (
	simPolicies = []*pb.CreatePolicyRequest{
		{Name: resourceSum, Algorithm: "fixed_window", RateLimit: 1_000_000, TimeWindow: neverEnds},
		{Name: resourceReserve, Algorithm: "fixed_window", RateLimit: 1_000_000, TimeWindow: neverEnds},
		{Name: "token_bucket", Algorithm: "token_bucket", RateLimit: 20, TimeWindow: 60, BurstCapacity: 10},
		{Name: "sliding_window", Algorithm: "sliding_window", RateLimit: 15, TimeWindow: 60},
		{Name: "sliding_log", Algorithm: "sliding_log", RateLimit: 10, TimeWindow: 45},
		{Name: "fixed_window", Algorithm: "fixed_window", RateLimit: 12, TimeWindow: 30},
		{Name: "leaky_bucket", Algorithm: "leaky_bucket", RateLimit: 10, TimeWindow: 60, BurstCapacity: 5},
		{Name: resourceLease, Algorithm: "token_bucket", RateLimit: 30, TimeWindow: 60, BurstCapacity: 20},
		{Name: resourceSlots, Algorithm: "concurrency", RateLimit: 3, TimeWindow: 20},
		{Name: resourceChanged, Algorithm: "fixed_window", RateLimit: 10, TimeWindow: 30},
	}
	// simChecked are the resources of ordinary checks.
	simChecked = []string{"token_bucket", "sliding_window", "sliding_log", "fixed_window", "leaky_bucket", resourceLease, resourceChanged}
	// simSequential are the resources that porcupine can check: callers only check, read and reset them.
	simSequential = []string{resourceSum, "token_bucket", "sliding_window", "sliding_log", "fixed_window", "leaky_bucket"}
	// simSubjects are few, so that callers compete.
	simSubjects = []string{"ann", "bob", "cid", "dot"}
)

// reserveTTL is how long reservations last if they are not settled.
const reserveTTL = 20 * time.Second

// simLoad is the load for simulations: every operation with every algorithm, and a policy that changes.
type simLoad struct {
	admin   *client.Client
	changed string        // the id of the policy that changes
	changes atomic.Uint32 // number of requested changes
}

func newSimLoad() models.Load { return &simLoad{} }

// Prepare implements models.Preparer. It creates the policies and uses each limit once, so that the model knows the
// limits of later queries.
func (l *simLoad) Prepare(ctx context.Context, by *models.Process) error {
	l.admin = by.Client
	for _, q := range simPolicies {
		p, err := MakePolicy(ctx, l.admin, &pb.CreatePolicyRequest{
			Name: q.Name, Algorithm: q.Algorithm, RateLimit: q.RateLimit, TimeWindow: q.TimeWindow, BurstCapacity: q.BurstCapacity, OnUnavailable: "deny",
		})
		if err != nil {
			return err
		}
		if q.Name == resourceChanged {
			l.changed = p.PolicyId
		}
	}

	for _, resource := range append(slices.Clone(simChecked), resourceSum) {
		for _, subject := range simSubjects {
			_, _ = decide(by, KindCheck, sdklimits.Request{Client: subject, Resource: resource, Weight: 1}) // the history records the outcome
		}
	}
	return nil
}

// Callers implements models.Load: two of eight callers only read.
func (l *simLoad) Callers() []models.Caller {
	reader := models.Caller{Reads: true, Step: l.read}
	writer := models.Caller{Step: l.step}
	return append([]models.Caller{reader, reader}, slices.Repeat([]models.Caller{writer}, 6)...)
}

// request returns a request for a random client and resource.
func (l *simLoad) request(by *models.Process) sdklimits.Request {
	return sdklimits.Request{
		Client: simSubjects[by.Rand.IntN(len(simSubjects))], Weight: uint32(1 + by.Rand.IntN(3)), Resource: simChecked[by.Rand.IntN(len(simChecked))],
	}
}

func (l *simLoad) read(by *models.Process) error {
	if q := l.request(by); by.Rand.IntN(3) > 0 {
		_, err := decide(by, KindPeek, q)
		return err
	} else {
		return l.status(by, q)
	}
}

func (l *simLoad) status(by *models.Process, q sdklimits.Request) error {
	return by.Do(Op{Kind: KindStatus, Request: q, Limited: true}, func(ctx context.Context) (any, error) { return by.Client.Limits().Status(ctx, q) })
}

func (l *simLoad) step(by *models.Process) (err error) {
	q := l.request(by)
	switch n := by.Rand.IntN(100); {
	case n < 30:
		q.Resource = resourceSum
		_, err = decide(by, KindCheck, q)
	case n < 60:
		_, err = decide(by, KindCheck, q)
	case n < 70:
		q.Resource, q.Weight = resourceReserve, uint32(1+by.Rand.IntN(9))
		if by.Rand.IntN(4) == 0 {
			err = l.record(by, q)
		} else {
			err = l.reserve(by, q)
		}
	case n < 80:
		q.Resource = resourceLease
		for range 1 + by.Rand.IntN(8) { // leases are for clients that ask often
			q.Weight = uint32(1 + by.Rand.IntN(2))
			_, err = decide(by, KindLease, q)
			time.Sleep(time.Duration(by.Rand.IntN(200)) * time.Millisecond)
		}
	case n < 88:
		q.Resource = resourceSlots
		q.Weight = 1
		err = l.slot(by, q)
	case n < 94:
		_, err = decide(by, KindPeek, q)
	case n < 97:
		q.Resource = resourceSum
		err = l.status(by, q)
	case n < 98:
		err = by.Do(Op{Kind: KindReset, Request: q, Limited: true}, func(ctx context.Context) (any, error) { return by.Client.Limits().Reset(ctx, q) })
	default:
		n := l.changes.Add(1)
		rate, text := 5+n%10, fmt.Sprint("change ", n) // a new text, because an update that changes nothing has no revision
		err = by.Do(PolicyOp{l.changed, rate}, func(ctx context.Context) (any, error) {
			ctx, cancel := context.WithTimeout(ctx, plainCallTimeout)
			defer cancel()
			return pb.NewPoliciesClient(l.admin.Conn()).UpdatePolicy(ctx, &pb.UpdatePolicyRequest{PolicyId: l.changed, RateLimit: &rate, Description: &text})
		})
	}

	return err
}

func (l *simLoad) reserve(by *models.Process, q sdklimits.Request) error {
	var r *sdklimits.Reservation
	err := by.Do(Op{Kind: KindReserve, Request: q, Limited: true}, func(ctx context.Context) (any, error) {
		var err error
		if r, err = by.Client.Limits().Reserve(ctx, q, reserveTTL); err != nil {
			return nil, err
		}
		return r.Decision, nil
	})

	if r == nil || r.ID == "" {
		return err
	}

	time.Sleep(time.Duration(by.Rand.IntN(2000)) * time.Millisecond)
	switch by.Rand.IntN(4) {
	case 0:
		return nil // the reservation expires
	case 1:
		return by.Do(Op{Kind: KindRefund, Request: q, Limited: true}, func(ctx context.Context) (any, error) { return nil, r.Refund(ctx) })
	default:
		actual := uint32(by.Rand.IntN(12))
		return by.Do(Op{Kind: KindCommit, Request: q, Actual: actual, Limited: true}, func(ctx context.Context) (any, error) { return nil, r.Commit(ctx, actual) })
	}
}

func (l *simLoad) record(by *models.Process, q sdklimits.Request) error {
	return by.Do(Op{Kind: KindRecord, Request: q, Actual: q.Weight, Limited: true}, func(ctx context.Context) (any, error) {
		return by.Client.Limits().Record(ctx, q, int32(q.Weight))
	})
}

func (l *simLoad) slot(by *models.Process, q sdklimits.Request) error {
	d, err := decide(by, KindCheck, q)
	if d.ReleaseToken == "" {
		return err
	}
	time.Sleep(time.Duration(by.Rand.IntN(3000)) * time.Millisecond)
	return release(by, q, d.ReleaseToken)
}

// Press implements models.Overloader.
func (l *simLoad) Press(ctx context.Context, cl *client.Client, _ uint32) {
	_, _ = cl.Limits().Check(ctx, sdklimits.Request{Client: "all", Resource: resourceSum})
}

// plainCallTimeout is the SDK's default, which calls on its bare connection lack. Without it, a request to a node that cannot
// receive waits for the end of that fault.
const plainCallTimeout = 10 * time.Second

// MayFail implements models.FailureAllower. The SDK waits only two seconds for a lease, and has no fallback before the first
// one. A change of a policy is a plain call to one node, which fails if the node dies or is cut off.
func (l *simLoad) MayFail(op *history.Op) bool {
	switch in := op.Input.(type) {
	case Op:
		return in.Kind == KindLease
	case PolicyOp:
		return true
	}
	return false
}

// Finish implements models.Finisher: it compares the counters whose windows never end, and the policy that changes,
// with the responses to clients. All reservations must have been settled or have expired.
func (l *simLoad) Finish(ctx context.Context, by *models.Process) (j models.Judged) {
	ops := by.History.Ops()
	want := simSums(ops)
	for _, resource := range []string{resourceSum, resourceReserve} {
		for _, subject := range simSubjects {
			d, err := by.Client.Limits().Peek(ctx, sdklimits.Request{Client: subject, Resource: resource})
			if err != nil || len(d.Limits) != 1 {
				j.Violations = append(j.Violations, models.Violationf(models.BrokenSum, "read %s of %s: %d limits, %v", resource, subject, len(d.Limits), err))
				continue
			}

			if b, used := want[resource+"/"+subject], uint64(d.Limits[0].Used); !b.Allow(used) {
				j.Violations = append(j.Violations, models.Violationf(models.BrokenSum, "%s of %s has count %d, but %d was acknowledged and another %d has an unknown outcome; operations that did not succeed: %s",
					resource, subject, used, b.Least, b.Most-b.Least, notDone(ops, resource, subject)))
			}
		}
	}

	j.Violations = append(j.Violations, rememberedPolicies(ctx, l.admin, l.changed, ops)...)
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

// notDone lists the operations on a counter that failed or whose outcome is unknown.
func notDone(ops []history.Op, resource, subject string) string {
	var b strings.Builder
	for _, op := range ops {
		if in, ok := op.Input.(Op); ok && op.Outcome != history.Definite && in.Request.Resource == resource && in.Request.Client == subject {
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
func (l *simLoad) Judge(ops []history.Op, at models.ShardTimes) models.Judged {
	return judgePromises(ops, simRules(), at)
}

// Unclear implements models.Excuser: the model cannot know the rules of a policy that changes.
func (l *simLoad) Unclear(_ []history.Op, unclear []*history.Op) (n int) {
	for _, op := range unclear {
		if in, ok := op.Input.(Op); ok && in.Request.Resource != resourceChanged {
			n++
		}
	}
	return n
}

// Sequences implements models.Sequencer. The state of a window or bucket depends on when an operation took effect. So
// what follows an operation of unknown outcome is only checked for the window that never ends.
func (l *simLoad) Sequences() models.Sequences {
	rules := simRules()
	resource := func(op *history.Op) string { return op.Input.(Op).Request.Resource }
	return models.Sequences{
		Key: func(op *history.Op) (string, bool) {
			in, ok := op.Input.(Op)
			return in.Request.Resource + "/" + in.Request.Client, ok && slices.Contains(simSequential, in.Request.Resource)
		},
		Model: func(_ string, ops []*history.Op) (porcupine.Model, bool) {
			p := rules[resource(ops[0])]
			return Sequence(p), CanJudge(p, ops)
		},
		Until: func(op *history.Op) bool { return op.Outcome == history.Unknown && resource(op) != resourceSum },
	}
}
