package queues

import (
	"math"
	"time"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn"
)

func (t NewTask) proto() *queuespb.NewTask {
	opts := &t.Options
	return &queuespb.NewTask{
		Name:         t.Name,
		Queue:        t.Queue,
		Type:         t.Type,
		Payload:      t.Payload,
		Priority:     nilIfZero(clampUint32(opts.Priority)),
		RunAt:        conn.Timestamp(opts.RunAt),
		Delay:        opts.Delay.Seconds(),
		ExpiresAt:    conn.Timestamp(opts.ExpiresAt),
		ExpiresIn:    nilIfZero(opts.ExpiresIn.Seconds()),
		MaxAttempts:  nilIfZero(clampUint32(opts.MaxAttempts)),
		Backoff:      opts.Backoff.proto(),
		Timeout:      nilIfZero(opts.Timeout.Seconds()),
		UniqueKey:    opts.UniqueKey,
		UniqueWindow: opts.UniqueWindow.Seconds(),
		Replace:      opts.Replace,
		Group:        opts.Group,
		FairnessKey:  opts.FairnessKey,
		Requires:     opts.Requires,
		DependsOn:    opts.DependsOn,
		OnFailure:    string(opts.OnFailure),
		OnUnknown:    string(opts.OnUnknown),
		Attributes:   convertValues(opts.Attributes, Attribute.proto),
		TraceContext: opts.TraceContext,
	}
}

func newTaskOf(t *queuespb.NewTask) NewTask {
	opts := EnqueueOptions{
		Priority:     int(t.GetPriority()),
		RunAt:        conn.TimeOf(t.GetRunAt()),
		Delay:        conn.Seconds(t.GetDelay()),
		ExpiresAt:    conn.TimeOf(t.GetExpiresAt()),
		ExpiresIn:    conn.Seconds(t.GetExpiresIn()),
		MaxAttempts:  int(t.GetMaxAttempts()),
		Backoff:      backoffOf(t.GetBackoff()),
		Timeout:      conn.Seconds(t.GetTimeout()),
		UniqueKey:    t.GetUniqueKey(),
		UniqueWindow: conn.Seconds(t.GetUniqueWindow()),
		Replace:      t.GetReplace(),
		Group:        t.GetGroup(),
		FairnessKey:  t.GetFairnessKey(),
		Requires:     t.GetRequires(),
		DependsOn:    t.GetDependsOn(),
		OnFailure:    Policy(t.GetOnFailure()),
		OnUnknown:    Policy(t.GetOnUnknown()),
		Attributes:   convertValues(t.GetAttributes(), attributeOf),
		TraceContext: t.GetTraceContext(),
	}
	return NewTask{Name: t.GetName(), Queue: t.GetQueue(), Type: t.GetType(), Payload: t.GetPayload(), Options: opts}
}

func (b *Backoff) proto() *queuespb.Backoff {
	if b == nil {
		return nil
	}
	return &queuespb.Backoff{
		Initial:    optional(b.Initial, time.Duration.Seconds),
		Multiplier: nilIfZero(b.Multiplier),
		Max:        optional(b.Max, time.Duration.Seconds),
		Jitter:     b.Jitter,
	}
}

func backoffOf(b *queuespb.Backoff) *Backoff {
	if b == nil {
		return nil
	}
	return &Backoff{
		Initial:    optional(b.Initial, conn.Seconds),
		Multiplier: b.GetMultiplier(),
		Max:        optional(b.Max, conn.Seconds),
		Jitter:     b.Jitter,
	}
}

func (a Attribute) proto() *queuespb.Attribute {
	return &queuespb.Attribute{Type: a.Type, Value: a.Value}
}

func attributeOf(a *queuespb.Attribute) Attribute {
	return Attribute{Type: a.GetType(), Value: a.GetValue()}
}

func taskOf(t *queuespb.Task) *Task {
	return &Task{
		ID:           t.TaskId,
		MessageID:    t.MessageId,
		Queue:        t.Queue,
		Type:         t.Type,
		Payload:      t.Payload,
		Priority:     int(t.Priority),
		State:        State(t.State),
		Attempt:      int(t.Attempt),
		MaxAttempts:  int(t.MaxAttempts),
		Timeout:      conn.Seconds(t.Timeout),
		Group:        t.Group,
		UniqueKey:    t.UniqueKey,
		FairnessKey:  t.FairnessKey,
		Attributes:   convertValues(t.Attributes, attributeOf),
		Requires:     t.Requires,
		TraceContext: t.TraceContext,

		CreatedAt:  conn.TimeOf(t.CreatedAt),
		RunAt:      conn.TimeOf(t.RunAt),
		FinishedAt: conn.TimeOf(t.FinishedAt),
		ExpiresAt:  conn.TimeOf(t.ExpiresAt),

		LeaseToken:      t.LeaseToken,
		Fence:           t.Fence,
		LeaseLeft:       conn.Seconds(t.LeaseSeconds),
		TimeoutLeft:     conn.Seconds(t.TimeoutSecondsLeft),
		LeaseExpiresAt:  conn.TimeOf(t.LeaseExpiresAt),
		WorkerID:        t.WorkerId,
		CancelRequested: t.CancelRequested,
		Progress:        progressOf(t.Progress),

		Result:       t.Result,
		Error:        t.Error,
		WorkflowID:   t.WorkflowId,
		Name:         t.Name,
		Dependencies: convertAll(t.Dependencies, dependencyOf),
		Dependents:   t.Dependents,
		Schedule:     t.Schedule,
		Occurrence:   conn.TimeOf(t.Occurrence),
		Timeline:     convertAll(t.Timeline, transitionOf),
	}
}

func progressOf(p *queuespb.Progress) *Progress {
	if p == nil {
		return nil
	}
	return &Progress{Percent: p.Percent, Note: p.Note, At: conn.TimeOf(p.At)}
}

func dependencyOf(d *queuespb.Dependency) Dependency {
	return Dependency{
		ID:            d.TaskId,
		Name:          d.Name,
		State:         State(d.State),
		Result:        d.Result,
		Error:         d.Error,
		ResultOmitted: d.ResultOmitted,
	}
}

func transitionOf(t *queuespb.Transition) Transition {
	return Transition{
		At:      conn.TimeOf(t.At),
		Event:   Event(t.Event),
		State:   State(t.State),
		By:      t.By,
		Attempt: int(t.Attempt),
		Error:   t.Error,
	}
}

// convertAll converts each item of a slice. It returns nil for an empty slice.
func convertAll[T, U any](items []T, convert func(T) U) []U {
	if len(items) == 0 {
		return nil
	}

	converted := make([]U, len(items))
	for i, item := range items {
		converted[i] = convert(item)
	}
	return converted
}

// convertValues converts each value of a map. It returns nil for an empty map.
func convertValues[T, U any](m map[string]T, convert func(T) U) map[string]U {
	if len(m) == 0 {
		return nil
	}

	converted := make(map[string]U, len(m))
	for key, value := range m {
		converted[key] = convert(value)
	}
	return converted
}

// clampUint32 converts n to a uint32. Negative and too large values become math.MaxUint32 instead of wrapping around to a small number.
func clampUint32(n int) uint32 { return uint32(min(uint64(n), math.MaxUint32)) }

func intOf(n uint32) int { return int(n) }

func nilIfZero[T uint32 | float64](v T) *T {
	if v == 0 {
		return nil
	}
	return new(v)
}

// optional returns a pointer to convert(*v), or nil if v is nil.
func optional[T, U any](v *T, convert func(T) U) *U {
	if v == nil {
		return nil
	}
	return new(convert(*v))
}

// orZero returns a copy of *opts, or the zero value if opts is nil.
func orZero[T any](opts *T) T {
	if opts == nil {
		var zero T
		return zero
	}
	return *opts
}
