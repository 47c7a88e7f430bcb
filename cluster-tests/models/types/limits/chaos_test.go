package limits

import (
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
)

// counterOp returns an operation on a counter. call and end are in milliseconds.
func counterOp(kind string, call, end int, outcome history.Outcome, count uint32) history.Op {
	op := history.Op{
		Call: time.Duration(call) * time.Millisecond, Return: time.Duration(end) * time.Millisecond, Outcome: outcome,
		Input: Op{Kind: kind, Request: limits.Request{Client: "k", Resource: resourceCounted}},
	}

	if outcome == history.Definite {
		op.Output = limits.Decision{Allowed: true, Limits: []limits.State{{Used: count}}}
	}
	return op
}

// checkCounters must report impossible counts, and accept any count that a write with an unknown outcome could explain.
func TestCheckCountersDetectsWrongCounts(t *testing.T) {
	const write, read, ok, unknown, failed = KindCheck, KindPeek, history.Definite, history.Unknown, history.Failed
	for _, tt := range []struct {
		name       string
		ops        []history.Op
		wantDetail string
	}{
		{"in order", []history.Op{counterOp(write, 0, 1, ok, 1), counterOp(write, 2, 3, ok, 2), counterOp(read, 4, 5, ok, 2)}, ""},
		{"at the same time", []history.Op{counterOp(write, 0, 9, ok, 2), counterOp(write, 1, 9, ok, 1), counterOp(read, 2, 3, ok, 0), counterOp(read, 4, 5, ok, 1)}, ""},
		{"unknown, executed or not", []history.Op{counterOp(write, 0, 99, unknown, 0), counterOp(read, 1, 2, ok, 0), counterOp(read, 3, 4, ok, 1)}, ""},
		{"failed", []history.Op{counterOp(write, 0, 1, failed, 0), counterOp(read, 2, 3, ok, 1)}, "at most 0"},
		{"lost", []history.Op{counterOp(write, 0, 1, ok, 1), counterOp(read, 2, 3, ok, 0)}, "at least 1"},
		{"lost, as the next write shows", []history.Op{counterOp(write, 0, 99, unknown, 0), counterOp(read, 1, 2, ok, 1), counterOp(write, 3, 4, ok, 1)}, "at least 2"},
		{"doubled", []history.Op{counterOp(write, 0, 1, ok, 1), counterOp(read, 2, 3, ok, 2)}, "at most 1"},
		{"stale", []history.Op{counterOp(write, 0, 99, unknown, 0), counterOp(read, 1, 2, ok, 1), counterOp(read, 3, 4, ok, 0)}, "at least 1"},
		{"the same count twice", []history.Op{counterOp(write, 0, 9, ok, 1), counterOp(write, 1, 9, ok, 1)}, "two writes"},
	} {
		var details []string
		for _, v := range checkCounters(tt.ops).Violations {
			details = append(details, v.Detail)
		}

		violations := strings.Join(details, "; ")
		if !strings.Contains(violations, tt.wantDetail) || (tt.wantDetail == "" && violations != "") {
			t.Errorf("%s: got %q, want %q", tt.name, violations, tt.wantDetail)
		}
	}
}

// A denied cross-shard check takes no tokens. A check with an unknown outcome may have taken some.
func TestCrossShardBoundsExcludeDeniedChecks(t *testing.T) {
	check := func(outcome history.Outcome, allowed bool) history.Op {
		op := history.Op{Outcome: outcome, Input: Op{Kind: KindCheck, Request: limits.Request{Client: "k", IP: "10.1.0.1", Resource: resourceCrossShard}}}
		if outcome == history.Definite {
			op.Output = limits.Decision{Allowed: allowed}
		}
		return op
	}

	ops := []history.Op{
		check(history.Definite, true), check(history.Definite, true), check(history.Definite, false), check(history.Unknown, false), check(history.Failed, false),
		counterOp(KindCheck, 0, 1, history.Definite, 1),
	}

	b := crossShardBounds(ops)["10.1.0.1"]
	if b != (models.Bounds{Min: 2, Max: 3}) || b.Contains(1) || !b.Contains(2) || !b.Contains(3) || b.Contains(4) {
		t.Errorf("got %+v, want 2 to 3", b)
	}
}

// A read is early if it precedes its counter's first acknowledged check in the log, or if the counter has no such check.
func TestCountEarlyReads(t *testing.T) {
	at := func(kind, key string, index uint64, outcome history.Outcome) history.Op {
		op := counterOp(kind, 0, 1, outcome, 1)
		op.Input = Op{Kind: kind, Request: limits.Request{Client: key, Resource: resourceCounted}}
		op.Trace.Index = index
		return op
	}

	const write, read, ok, unknown = KindCheck, KindPeek, history.Definite, history.Unknown
	ops := []history.Op{
		at(read, "a", 4, ok), at(write, "a", 9, ok), at(write, "a", 5, ok), at(read, "a", 5, ok), at(read, "a", 8, ok), // 1 early read
		at(write, "b", 0, unknown), at(read, "b", 7, ok), at(read, "b", 0, unknown), // 1 early read
	}
	if n := countEarlyReads(ops); n != 2 {
		t.Errorf("got %d early reads, want 2", n)
	}
}
