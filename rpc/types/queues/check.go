package queues

import (
	"fmt"
	"maps"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// Maximum sizes of request fields, in bytes.
const (
	maxName              = 200
	maxPayload           = sizes.MaxPayload
	maxLabelsBytes       = 1024
	maxTraceContextBytes = 4096
	maxErrorBytes        = 4096
)

// Upper bounds for duration fields, in seconds.
const (
	day     = 24 * 3600
	century = check.MaxDurationSeconds
)

const defaultPriority = 5

// CheckName returns an error if name cannot be the name of a queue, schedule or workflow.
func CheckName(what, name string) error { return check.Name(what, name, maxName) }

// checker validates and converts request fields. It extends check.Fields with the field types of task queues, and keeps the first
// error in Err.
type checker struct{ check.Fields }

func (c *checker) queue(name string) string {
	c.Add(CheckName("queue", name))
	return name
}

// name checks an optional name.
func (c *checker) name(what, name string) string {
	if name != "" {
		c.Add(CheckName(what, name))
	}
	return name
}

func (c *checker) optionalMillis(what string, seconds *float64) *int64 {
	if seconds == nil {
		return nil
	}
	return new(c.Millis(what, *seconds, 0, century))
}

// positiveMillis converts an optional duration from seconds to milliseconds, and checks that it is between minSeconds and
// maxSeconds. It returns 0 if the duration is unset.
func (c *checker) positiveMillis(what string, seconds *float64, minSeconds, maxSeconds float64) int64 {
	if seconds == nil {
		return 0
	}
	c.Between(what, *seconds, minSeconds, maxSeconds)
	return c.Millis(what, *seconds, minSeconds, maxSeconds)
}

// positive checks that an optional number is at least 1, and returns it. It returns 0 if the number is unset.
func (c *checker) positive(what string, n *uint32) uint32 {
	if n == nil {
		return 0
	}
	if *n == 0 {
		c.Failf("%s must be at least 1; leave it out for the default", what)
	}
	return *n
}

func (c *checker) pairs(what string, m map[string]string, maxBytes int) []*state.Pair {
	const maxPairs = 64
	if c.AtMost(what, len(m), maxPairs, "entries"); len(m) == 0 || c.Err != nil {
		return nil
	}

	list := make([]*state.Pair, 0, len(m))
	size := 0
	for _, key := range slices.Sorted(maps.Keys(m)) {
		c.Add(CheckName("a key of "+what, key))
		c.Add(serve.CheckLongText("a value of "+what, m[key], maxBytes))
		list = append(list, &state.Pair{Key: key, Value: m[key]})
		size = size + len(key) + len(m[key])
	}

	c.AtMost(what, size, maxBytes, "bytes")
	return list
}

func (c *checker) backoff(b *pb.Backoff) *state.Backoff {
	if b == nil {
		return nil
	}
	if b.Multiplier != nil {
		c.Between("backoff.multiplier", *b.Multiplier, 1, 1000)
	}

	c.Between("backoff.jitter", b.GetJitter(), 0, 1)
	return &state.Backoff{
		InitialMs: c.optionalMillis("backoff.initial", b.Initial), MaxMs: c.optionalMillis("backoff.max", b.Max),
		Multiplier: b.Multiplier, Jitter: b.Jitter,
	}
}

func (c *checker) id(what, text string) uint64 {
	id, ok := pb.ParseID(text)
	if !ok {
		c.Failf("%s %.40q is not an id: use the decimal number or the SQS message id that the cluster returned", what, text)
	}
	return uint64(id)
}

// newTask validates and converts a task. The task's queue field may be empty.
func newTask(req *pb.NewTask, now time.Time) (*state.NewTask, error) {
	var c checker
	t := &state.NewTask{
		Queue:          c.name("queue", req.Queue),
		Type:           c.name("type", req.Type),
		Payload:        req.Payload,
		Priority:       defaultPriority,
		RunAt:          c.TimeCeil("run_at", req.RunAt),
		DelayMs:        c.Millis("delay", req.Delay, 0, century),
		MaxAttempts:    c.positive("max_attempts", req.MaxAttempts),
		Backoff:        c.backoff(req.Backoff),
		TimeoutMs:      c.positiveMillis("timeout", req.Timeout, 1, day),
		Group:          c.Text("group", req.Group),
		UniqueKey:      c.Text("unique_key", req.UniqueKey),
		UniqueWindowMs: c.Millis("unique_window", req.UniqueWindow, 0, century),
		Requires:       c.pairs("requires", req.Requires, maxLabelsBytes),
		ExpiresAt:      c.Time("expires_at", req.ExpiresAt),
		ExpiresInMs:    c.positiveMillis("expires_in", req.ExpiresIn, 0.001, century),
		TraceContext:   c.pairs("trace_context", req.TraceContext, maxTraceContextBytes),
		Dependencies:   c.dependencies(req),
		FairnessKey:    c.Text("fairness_key", req.FairnessKey),
		Attributes:     c.attributes(req.Attributes),
		Replace:        req.Replace,
	}

	if req.Priority != nil {
		t.Priority = c.priority(*req.Priority)
	}

	c.AtMost("payload", len(req.Payload), maxPayload, "bytes")
	c.AtMost("the payload with the attributes", payloadBytes(t), maxPayload, "bytes")

	switch {
	case t.RunAt != 0 && t.DelayMs != 0:
		c.Failf("set either run_at or delay, not both")
	case t.ExpiresAt != 0 && t.ExpiresInMs != 0:
		c.Failf("set either expires_at or expires_in, not both")
	case t.ExpiresInMs != 0 && t.ExpiresInMs <= t.DelayMs, t.ExpiresAt != 0 && t.RunAt != 0 && t.ExpiresAt <= t.RunAt:
		c.Failf("%s", queues.ExpiresBeforeStart)
	case t.ExpiresInMs != 0 && t.RunAt >= now.UnixMilli()+t.ExpiresInMs:
		c.Failf("%s", queues.ExpiresBeforeStart)
	case t.UniqueWindowMs != 0 && t.UniqueKey == "":
		c.Failf("unique_window needs a unique_key")
	case t.Replace && t.UniqueKey == "":
		c.Failf("replace needs a unique_key")
	case t.Replace && t.Dependencies != nil:
		c.Failf("set either replace or depends_on, not both")
	}

	return t, c.Err
}

func (c *checker) priority(p uint32) uint32 {
	c.Between("priority", float64(p), 1, 10)
	return p
}

// checkLevel returns an error if a task uses a field that some nodes do not support yet because their feature level is too low.
func (e *Engine) checkLevel(tasks ...*state.NewTask) error {
	isNew := func(t *state.NewTask) bool { return t.FairnessKey != "" || len(t.Attributes) > 0 || t.Replace }
	if slices.ContainsFunc(tasks, isNew) {
		return e.requireFairnessLevel("fairness_key, attributes and replace")
	}
	return nil
}

func (e *Engine) requireFairnessLevel(what string) error {
	if !serve.AllHaveLevel(e.node, queues.FairnessLevel) {
		return fmt.Errorf("%w: %s", fsm.ErrTooNew, what)
	}
	return nil
}
