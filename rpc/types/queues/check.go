package queues

import (
	"cmp"
	"maps"
	"math"
	"slices"
	"strings"
	"unicode"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Limits of requests, in bytes.
const (
	maxName    = 200
	maxPayload = 200_000
	maxLabels  = 1024
	maxTrace   = 4096
	maxError   = 4096
)

// Limits of durations, in seconds.
const (
	day     = 24 * 3600
	century = 36_500 * day
)

const defaultPriority = 5

// CheckName returns an error if name cannot be the name of a queue, schedule or workflow.
func CheckName(what, name string) error {
	switch {
	case name == "":
		return serve.Invalidf("%s is required", what)
	case name == "." || name == "..":
		return serve.Invalidf("%s must not be %q, which the path of a URL cannot contain", what, name)
	case strings.ContainsFunc(name, unicode.IsControl):
		return serve.Invalidf("%s contains a control character", what)
	}
	return serve.CheckLongText(what, name, maxName)
}

// checker validates and converts the fields of a request. It keeps the first error.
type checker struct{ err error }

func (c *checker) add(err error) { c.err = cmp.Or(c.err, err) }

func (c *checker) failf(format string, args ...any) { c.add(serve.Invalidf(format, args...)) }

func (c *checker) queue(name string) string {
	c.add(CheckName("queue", name))
	return name
}

// name checks an optional name.
func (c *checker) name(what, name string) string {
	if name != "" {
		c.add(CheckName(what, name))
	}
	return name
}

func (c *checker) text(what, value string) string {
	c.add(serve.CheckText(what, value))
	return value
}

func (c *checker) between(what string, value, least, most float64) {
	if math.IsNaN(value) || value < least || value > most {
		c.failf("%s is %v: use a value from %.0f to %.0f", what, value, least, most)
	}
}

func (c *checker) atMost(what string, n, most int, unit string) {
	if n > most {
		c.failf("%s has %d %s, the maximum is %d", what, n, unit, most)
	}
}

// millis converts seconds, which are 0 or in the given range. It rounds up, so that nothing happens early.
func (c *checker) millis(what string, seconds, least, most float64) int64 {
	if seconds == 0 {
		return 0
	}
	c.between(what, seconds, least, most)
	return max(1, (int64(math.Round(seconds*1e6))+999)/1000)
}

func (c *checker) optionalMillis(what string, seconds *float64) *int64 {
	if seconds == nil {
		return nil
	}
	return new(c.millis(what, *seconds, 0, century))
}

// time converts an optional time. It rounds down.
func (c *checker) time(what string, t *timestamppb.Timestamp) int64 {
	if t == nil {
		return 0
	}
	if !t.IsValid() {
		c.failf("%s is not a time in the years 1 to 9999", what)
	}
	return max(1, t.AsTime().UnixMilli())
}

// timeUp is like time, but rounds up.
func (c *checker) timeUp(what string, t *timestamppb.Timestamp) int64 {
	if t.GetNanos()%1e6 == 0 {
		return c.time(what, t)
	}
	return min(c.time(what, t)+1, serve.LastMoment)
}

func (c *checker) pairs(what string, m map[string]string, most int) []*state.Pair {
	const maxPairs = 64
	if c.atMost(what, len(m), maxPairs, "entries"); len(m) == 0 || c.err != nil {
		return nil
	}
	list, size := make([]*state.Pair, 0, len(m)), 0
	for _, key := range slices.Sorted(maps.Keys(m)) {
		c.add(CheckName("a key of "+what, key))
		c.add(serve.CheckLongText("a value of "+what, m[key], most))
		list, size = append(list, &state.Pair{Key: key, Value: m[key]}), size+len(key)+len(m[key])
	}
	c.atMost(what, size, most, "bytes")
	return list
}

func (c *checker) backoff(b *pb.Backoff) *state.Backoff {
	if b == nil {
		return nil
	}
	if b.Multiplier != nil {
		c.between("backoff.multiplier", *b.Multiplier, 1, 1000)
	}
	c.between("backoff.jitter", b.GetJitter(), 0, 1)
	return &state.Backoff{
		InitialMs: c.optionalMillis("backoff.initial", b.Initial), MaxMs: c.optionalMillis("backoff.max", b.Max),
		Multiplier: b.Multiplier, Jitter: b.Jitter,
	}
}

func (c *checker) id(what, text string) uint64 {
	id, ok := pb.ParseID(text)
	if !ok {
		c.failf("%s %.40q is not an id: use the decimal number that the cluster returned", what, text)
	}
	return uint64(id)
}

// newTask validates and converts a task. Its queue may be empty.
func newTask(q *pb.NewTask) (*state.NewTask, error) {
	var c checker
	t := &state.NewTask{
		Queue:          c.name("queue", q.Queue),
		Type:           c.name("type", q.Type),
		Payload:        q.Payload,
		Priority:       defaultPriority,
		RunAt:          c.timeUp("run_at", q.RunAt),
		DelayMs:        c.millis("delay", q.Delay, 0, century),
		MaxAttempts:    q.MaxAttempts,
		Backoff:        c.backoff(q.Backoff),
		TimeoutMs:      c.millis("timeout", q.Timeout, 1, day),
		Group:          c.text("group", q.Group),
		UniqueKey:      c.text("unique_key", q.UniqueKey),
		UniqueWindowMs: c.millis("unique_window", q.UniqueWindow, 0, century),
		Requires:       c.pairs("requires", q.Requires, maxLabels),
		ExpiresAt:      c.time("expires_at", q.ExpiresAt),
		ExpiresInMs:    c.millis("expires_in", q.ExpiresIn, 0, century),
		TraceContext:   c.pairs("trace_context", q.TraceContext, maxTrace),
		Dependencies:   c.dependencies(q),
	}
	if q.Priority != nil {
		t.Priority = *q.Priority
		c.between("priority", float64(t.Priority), 1, 10)
	}
	c.atMost("payload", len(q.Payload), maxPayload, "bytes")
	switch {
	case t.RunAt != 0 && t.DelayMs != 0:
		c.failf("set either run_at or delay, not both")
	case t.ExpiresAt != 0 && t.ExpiresInMs != 0:
		c.failf("set either expires_at or expires_in, not both")
	case t.UniqueWindowMs != 0 && t.UniqueKey == "":
		c.failf("unique_window needs a unique_key")
	}
	return t, c.err
}
