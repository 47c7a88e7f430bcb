package limits

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// If settling fails in one group, the other groups are still settled, and a retry settles the failed one.
func TestSettleContinuesAfterFailedGroup(t *testing.T) {
	g := newFakeShards(t, 1, 2, 3)
	l := &service{node: g}
	p := planOf(weight, limitIn(1), limitIn(2), limitIn(3))
	d, err := coordinate(servetest.Context(t), p, time.Minute, serve.NonIdempotentCaller(l.node))
	if err != nil {
		t.Fatal(err)
	}

	token := encodeToken(reservation, d.holds)
	g.fault = func(_ int, group uint32) fault { return map[bool]fault{true: rejected}[group == 2] }
	if _, err := l.Commit(servetest.Context(t), &pb.CommitRequest{ReservationId: token, Actual: proto.Uint32(1)}); serve.KindOf(err) != serve.Overloaded {
		t.Errorf("with a failed group: got error %v, want OVERLOADED", err)
	}

	g.fault = func(int, uint32) fault { return noFault }
	if _, err := l.Commit(servetest.Context(t), &pb.CommitRequest{ReservationId: token, Actual: proto.Uint32(1)}); err != nil {
		t.Errorf("retry: %v", err)
	}

	for id := uint32(1); id <= 3; id++ {
		if used := g.used(id, limitIn(id)); used != 1 {
			t.Errorf("group %d: got %d tokens in use, want 1", id, used)
		}
	}

	if _, err := l.Commit(servetest.Context(t), &pb.CommitRequest{ReservationId: token, Actual: proto.Uint32(1)}); serve.KindOf(err) != serve.NotFound {
		t.Errorf("third attempt: got error %v, want NOT_FOUND", err)
	}
}

func TestReservationExpiresWithEarliestHold(t *testing.T) {
	slots := concurrencyLimitIn(2)
	for name, tt := range map[string]struct {
		limits []limits.Limit
		window time.Duration // window of the concurrency limit
		want   time.Duration
	}{
		"tokens":                                  {[]limits.Limit{limitIn(1)}, 0, time.Minute},
		"slots with a longer window":              {[]limits.Limit{slots}, time.Hour, time.Hour},
		"slots with a shorter window":             {[]limits.Limit{slots}, time.Second, time.Second},
		"tokens, and slots with a longer window":  {[]limits.Limit{limitIn(1), slots}, time.Hour, time.Minute},
		"tokens, and slots with a shorter window": {[]limits.Limit{limitIn(1), slots}, time.Second, time.Second},
	} {
		p := planOf(1, tt.limits...)
		for i := range p.matches {
			if l := &p.matches[i].Limit; l.Algorithm == limits.Concurrency {
				l.Window = tt.window.Milliseconds()
			}
		}

		if got := p.earliestExpiry(time.Minute); got != tt.want.Milliseconds() {
			t.Errorf("%s: got %d ms, want %v", name, got, tt.want)
		}
	}
}
