package links

import (
	"fmt"
	"math"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

const dayMillis = oneDay * hourMillis

// clickHours records a click in each of the last n hours, with a retention of 100 days.
func clickHours(t *testing.T, s *messagetest.Shard, ref *pb.Ref, n int, marks ...uint32) {
	t.Helper()
	q := &pb.RecordClicks{RetentionDays: 100}
	for i := range uint32(n) {
		visit := &pb.Visit{Hour: uint32(s.Now/hourMillis) - i, Clicks: 1, Values: []string{"CH"}, Marks: marks}
		visits, _ := (&pb.Visits{Visits: []*pb.Visit{visit}}).MarshalVT()
		q.Links = append(q.Links, &pb.LinkClicks{Ref: ref, Uncounted: 1, Visits: visits})
	}

	must[pb.Outcome](t, s, OpRecord, q)
}

type clickSums struct{ Link, AllTime, InDays, InHours uint32 }

func wantSums(t *testing.T, s *messagetest.Shard, ref *pb.Ref, want clickSums) (pages int) {
	t.Helper()
	var got clickSums
	for q := (&pb.PeriodsQuery{Ref: ref, ToHour: math.MaxInt32, Hourly: true, AllTime: true}); pages == 0 || q.FromHour != 0; pages++ {
		r := must[pb.Periods](t, s, OpPeriods, q)
		got.Link, got.AllTime, q.FromHour = r.LinkClicks, r.AllTime.GetPeople().GetClicks(), r.NextHour

		for _, p := range r.Periods {
			if p.Hours == oneDay {
				got.InDays += p.People.Clicks
			} else {
				got.InHours += p.People.Clicks
			}
		}
	}

	if got != want {
		t.Errorf("got clicks %+v, want %+v", got, want)
	}
	return pages
}

func TestOnlyTotalsOutlastTheRetention(t *testing.T) {
	for _, n := range []uint32{1, 100} { // only recent visits, and also periods
		s := messagetest.New(t, Type())
		ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a"}))
		before := s.Rows()

		clickHours(t, s, ref, int(n))
		if n == 1 && s.Rows() != before {
			t.Errorf("a single click made %d rows, want none", s.Rows()-before)
		}

		wantSums(t, s, ref, clickSums{n, n, 0, n})
		s.Now += (hourlyDays + 1) * dayMillis
		s.Sweep()
		wantSums(t, s, ref, clickSums{n, n, n, 0})
		s.Now += 8 * dayMillis
		s.Sweep()

		wantSums(t, s, ref, clickSums{n, n, 0, 0})
		if s.Rows() != before+1 || s.Expiries() != 0 {
			t.Errorf("%d clicks left %d rows and %d expiries, want 1 and 0", n, s.Rows()-before, s.Expiries())
		}
	}
}

func TestALongerRetentionKeepsStoredPeriods(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a"}))
	clickHours(t, s, ref, 100)
	must[pb.Outcome](t, s, OpRecord, &pb.RecordClicks{RetentionDays: 200})
	s.Now += 150 * dayMillis
	s.Sweep()
	wantSums(t, s, ref, clickSums{100, 100, 100, 0})
}

func TestClicksBelongToTheLinkAndNotToItsCode(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "old"}))
	clickHours(t, s, ref, 50)
	must[pb.Outcome](t, s, OpEdit, &pb.Edit{Address: &pb.Address{Code: "old"}, Update: &pb.UpdateRequest{Alias: new("new")}})

	other := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "old"}))
	clickHours(t, s, ref, 1)
	wantSums(t, s, ref, clickSums{51, 51, 0, 51})
	must[pb.Outcome](t, s, OpRemove, &pb.Address{Code: "new", Ref: ref})
	clickHours(t, s, ref, 1)
	wantSums(t, s, other, clickSums{})
}

func TestDeletionLeavesNoPeriods(t *testing.T) {
	for _, op := range []uint8{OpRemove, OpDeleteStats} {
		rowsAfter := func(clicks int) int {
			s := messagetest.New(t, Type())
			ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a"}))
			other := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "b"}))
			clickHours(t, s, ref, clicks)
			clickHours(t, s, other, 50)
			must[pb.Outcome](t, s, op, &pb.Address{Code: "a"})
			wantSums(t, s, ref, clickSums{})
			s.Sweep()
			wantSums(t, s, other, clickSums{50, 50, 0, 50})
			return s.Rows()
		}
		if got, want := rowsAfter(3*maxPurge), rowsAfter(0); got != want {
			t.Errorf("operation %d left %d rows, want %d", op, got, want)
		}
	}
}

func TestDeletingStatisticsDoesNotReopenALimitedLink(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a", MaxClicks: new(uint32(2))}))
	clickHours(t, s, ref, 2)
	must[pb.Outcome](t, s, OpDeleteStats, &pb.Address{Code: "a"})
	wantSums(t, s, ref, clickSums{Link: 2})
}

func TestInheritedLinksGetClicks(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(inherit(s, "a"))
	clickHours(t, s, ref, 50)
	wantSums(t, s, ref, clickSums{50, 50, 0, 50})
}

func TestPagesOfPeriodsHaveEachClickOnce(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a"}))

	var marks []uint32
	for i := range uint64(maxMarks + 1) {
		marks = append(marks, Mark(i))
	}

	for range 4 {
		s.Now += 10 * hourMillis
		clickHours(t, s, ref, 10, marks...)
	}

	clickHours(t, s, ref, 20)
	if pages := wantSums(t, s, ref, clickSums{60, 60, 0, 60}); pages != 2 {
		t.Errorf("got %d pages, want 2", pages)
	}
}

func TestABreakdownIsBounded(t *testing.T) {
	b := new(pb.Breakdown)
	for i := range 2 * (maxValues + 7) {
		addValue(b, fmt.Sprint(i%(maxValues+7)), 1)
	}

	if len(b.Values) != maxValues || b.Other != 14 {
		t.Errorf("got %d values and %d other clicks, want %d and 14", len(b.Values), b.Other, maxValues)
	}
}

func TestASketchDoesNotDependOnTheOrderOfVisitors(t *testing.T) {
	for _, n := range []uint64{2000, 20_000} {
		mark := func(i uint64) uint32 { return Mark(i*0x9e3779b97f4a7c15&^(registers-1) | i/2) }
		var want, got Registers

		up := new(pb.Sketch)
		down := new(pb.Sketch)
		for i := range n {
			want.add(mark(i))
			addMark(up, mark(i))
			addMark(down, mark(n-1-i))
		}

		if got.Merge(up); got != want || !proto.Equal(up, down) {
			t.Errorf("%d visitors: right registers %t and equal sketches %t, want both", n, got == want, proto.Equal(up, down))
		}
	}
}

func TestEncodingsOfClicksDoNotChange(t *testing.T) {
	visit := &pb.Visit{Hour: 49, Clicks: 2, Bot: true, Values: []string{"CH", ""}, Marks: []uint32{Mark(1<<60 + 5)}}
	p := &pb.Period{FirstHour: 48, Hours: oneDay, People: &pb.Tally{Breakdowns: []*pb.Breakdown{{Other: 1}}, Visitors: &pb.Sketch{Registers: []byte{1}}}}
	addVisit(p, visit)
	messagetest.Golden(t, "visits", &pb.Visits{Visits: []*pb.Visit{visit}})
	messagetest.Golden(t, "period", p)
	messagetest.Golden(t, "period_key", &pb.Scan{After: prefixed(prefixPeriod, periodKey(7, oneDay, 49))})
	messagetest.Golden(t, "record", &pb.RecordClicks{RetentionDays: 9, Links: []*pb.LinkClicks{{Ref: &pb.Ref{Id: 1}, Uncounted: 2, Visits: []byte("v")}}})
	messagetest.Golden(t, "private_clicks", &pb.Private{RecentVisits: []byte("v"), FoldScheduled: true, StatsId: 7})
	messagetest.Golden(t, "head_clicks", &pb.Head{RetentionDays: 9})
	messagetest.Golden(t, "visitor_key", &pb.VisitorKey{Key: []byte("k")})
}
