package limits

import (
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client"
	sdklimits "github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
)

// opAt returns an operation whose shard time, call time and return time all equal at.
func opAt(resource, kind string, at fsm.Time, allowed bool) history.Op {
	clock := time.Duration(at) * time.Millisecond
	return history.Op{
		Process: "p", Call: clock, Return: clock, Outcome: history.Definite, Output: sdklimits.Decision{Allowed: allowed},
		Input: Op{Kind: kind, Request: sdklimits.Request{Client: "a", Resource: resource}},
		Trace: client.Trace{Shard: 1, Index: 1, Time: time.UnixMilli(int64(at))},
	}
}

// The responses to clients are enough to find over-admission; no log is needed.
func TestCheckOverAdmissionUsesOnlyResponses(t *testing.T) {
	rules := map[string]limits.Params{
		"bucket": {Algorithm: limits.TokenBucket, Rate: 1, Window: 1000, Burst: 2},
		"log":    {Algorithm: limits.SlidingLog, Rate: 2, Window: 1000},
		"slots":  {Algorithm: limits.Concurrency, Rate: 1, Window: 1000},
	}

	check := func(resource string, at fsm.Time) history.Op { return opAt(resource, KindCheck, at, true) }
	lease := func(from, to time.Duration) history.Op {
		op := opAt("bucket", KindLease, 0, true)
		op.Trace = client.Trace{}
		op.Call = from * time.Millisecond
		op.Return = to * time.Millisecond
		return op
	}

	release := func(at fsm.Time) history.Op { return opAt("slots", KindRelease, at, false) }
	unknown := func(op history.Op) history.Op {
		op.Outcome = history.Unknown
		op.Output = nil
		return op
	}

	for _, test := range []struct {
		name          string
		ops           []history.Op
		wantViolation bool
	}{
		{"a burst", []history.Op{check("bucket", 100), check("bucket", 100)}, false},
		{"a burst and one more", []history.Op{check("bucket", 100), check("bucket", 100), check("bucket", 1099)}, true},
		{"one that was denied", []history.Op{check("bucket", 100), check("bucket", 100), opAt("bucket", KindCheck, 200, false)}, false},
		{"one of unknown outcome", []history.Op{check("bucket", 100), check("bucket", 100), unknown(check("bucket", 1000))}, false},
		{"after a reset", []history.Op{check("bucket", 100), check("bucket", 100), opAt("bucket", KindReset, 500, false), check("bucket", 600)}, false},
		{"too many after a reset", []history.Op{opAt("bucket", KindReset, 500, false), check("bucket", 600), check("bucket", 600), check("bucket", 600)}, true},
		{"one of a lease too many", []history.Op{check("bucket", 100), check("bucket", 120), lease(105, 110)}, true},
		{"one of a lease, maybe spent later", []history.Op{check("bucket", 100), check("bucket", 100), lease(105, 1105)}, false},
		{"too many checks during a long lease call", []history.Op{lease(5, 2005), check("bucket", 100), check("bucket", 100), check("bucket", 1099)}, true},
		{"a log", []history.Op{check("log", 100), check("log", 1099), check("log", 1099)}, true},
		{"a slot", []history.Op{check("slots", 100), release(500), check("slots", 500)}, false},
		{"a slot that is still in use", []history.Op{check("slots", 100), release(500), check("slots", 499)}, true},
		{"a slot that was not released", []history.Op{check("slots", 100), check("slots", 1099)}, true},
		{"a slot that has expired", []history.Op{check("slots", 100), check("slots", 1100)}, false},
		{"a slot, maybe released", []history.Op{check("slots", 100), unknown(release(200)), check("slots", 300)}, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			at := func(d time.Duration) (fsm.Time, fsm.Time) { ms := fsm.Time(d.Milliseconds()); return ms, ms }
			j := checkOverAdmission(test.ops, rules, at)
			if idle := j.Vacuous(); len(idle) > 0 {
				t.Errorf("the checker examined no %s", idle)
			}
			if (len(j.Violations) > 0) != test.wantViolation {
				t.Errorf("want violation %v, got %v", test.wantViolation, j.Violations)
			}
		})
	}
}
