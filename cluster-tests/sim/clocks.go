package sim

import (
	"context"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
)

// clockTolerance is how far shard time may be from the true time. It is also how far the nodes' clocks may be from each
// other.
const clockTolerance = 500 * time.Millisecond

// wrongClocks records when nodes logged that they lead with a wrong clock because no other node can lead. Shard time may
// follow a wrong clock only after such a message.
type wrongClocks struct {
	mu    sync.Mutex
	leads []wrongClockWarning
}

// wrongClockWarning records one "leading with a wrong clock" log message.
type wrongClockWarning struct {
	at            time.Time
	ahead, behind time.Duration // the largest clock skew of any node at that time, in each direction
}

// clockHandler is a log handler that records when a node says that it leads with a wrong clock.
type clockHandler struct {
	slog.Handler
	c *Cluster
}

func (h *clockHandler) Enabled(ctx context.Context, level slog.Level) bool {
	return level >= slog.LevelError || h.Handler.Enabled(ctx, level)
}

func (h *clockHandler) Handle(ctx context.Context, r slog.Record) error {
	if strings.HasPrefix(r.Message, "leading with a wrong clock") {
		lead := wrongClockWarning{at: time.Now()}
		for _, s := range h.c.list() {
			skew := time.Duration(s.skew.Load())
			lead.ahead = max(lead.ahead, skew)
			lead.behind = max(lead.behind, -skew)
		}

		h.c.wrongClocks.mu.Lock()
		h.c.wrongClocks.leads = append(h.c.wrongClocks.leads, lead)
		h.c.wrongClocks.mu.Unlock()
	}

	if !h.Handler.Enabled(ctx, r.Level) {
		return nil
	}
	return h.Handler.Handle(ctx, r)
}

func (h *clockHandler) WithAttrs(attrs []slog.Attr) slog.Handler {
	return &clockHandler{h.Handler.WithAttrs(attrs), h.c}
}

func (h *clockHandler) WithGroup(name string) slog.Handler {
	return &clockHandler{h.Handler.WithGroup(name), h.c}
}

// checkShardTimes compares the shard time in each response with the true time. A command is timestamped between its call and
// its response; a query returns the time of the preceding command. checked is the number of responses compared. tolerated is
// the number with a wrong time that is explained by a leader's warning about its clock.
func checkShardTimes(ops []history.Op, begin time.Time, leads []wrongClockWarning) (checked, tolerated int, violations []check.Violation) {
	for i := range ops {
		op := &ops[i]
		if op.Outcome != history.Definite || op.Trace.Index == 0 {
			continue
		}

		checked++
		shardTime := op.Trace.Time
		latest := begin.Add(op.Return + clockTolerance)
		earliest := begin.Add(op.Call - clockTolerance)
		ahead := shardTime.Sub(latest)
		behind := earliest.Sub(shardTime)

		if op.Trace.Query {
			behind = 0
		}
		if ahead <= 0 && behind <= 0 {
			continue
		}

		explained := false
		for _, lead := range leads {
			// A leader's clock explains the deviation if it was already leading and its skew is at least as large. The skew
			// is an upper bound in both directions: shard time that has jumped ahead pauses until the true time catches up,
			// and shard time never lags by more than the leader's clock does.
			withinSkew := ahead <= lead.ahead && behind <= lead.behind
			explained = explained || (!lead.at.After(latest) && withinSkew)
		}

		if explained {
			tolerated++
			continue
		}
		violations = append(violations, check.Violation{Kind: check.KindTime, Op: op, Detail: "shard time is " + shardTime.Sub(begin).String() + " after the history began, which no correct clock can have shown"})
	}

	return checked, tolerated, violations
}

// shardTimes returns a function that gives the earliest and latest possible shard time at an offset from begin. It returns nil
// if a node was leader with a wrong clock, because those bounds then do not apply.
func (c *Cluster) shardTimes(begin time.Time) models.ShardTimes {
	c.wrongClocks.mu.Lock()
	defer c.wrongClocks.mu.Unlock()

	if len(c.wrongClocks.leads) > 0 {
		return nil
	}

	return func(d time.Duration) (earliest, latest fsm.Time) {
		at := begin.Add(d)
		return fsm.Time(at.Add(-clockTolerance).UnixMilli()), fsm.Time(at.Add(clockTolerance).UnixMilli())
	}
}
