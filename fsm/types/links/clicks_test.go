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

// recordHourlyClicks records a click in each of the last n hours, with a retention of 100 days.
func recordHourlyClicks(t *testing.T, s *messagetest.Shard, ref *pb.Ref, n int, marks ...uint32) {
	t.Helper()
	req := &pb.RecordClicks{RetentionDays: 100}
	for i := range uint32(n) {
		visit := &pb.Visit{Hour: uint32(s.Now/hourMillis) - i, Clicks: 1, Values: []string{"CH"}, Marks: marks}
		visits, _ := (&pb.Visits{Visits: []*pb.Visit{visit}}).MarshalVT()
		req.Links = append(req.Links, &pb.LinkClicks{Ref: ref, Uncounted: 1, Visits: visits})
	}

	must[pb.Outcome](t, s, OpRecord, req)
}

// clickSums holds a link's click counter and the clicks in its all-time, daily and hourly periods.
type clickSums struct{ Link, AllTime, InDays, InHours uint32 }

// checkClickSums reads all periods of a link, compares their sums with want, and returns the number of pages read.
func checkClickSums(t *testing.T, s *messagetest.Shard, ref *pb.Ref, want clickSums) (pages int) {
	t.Helper()
	var got clickSums
	for req := (&pb.PeriodsQuery{Ref: ref, ToHour: math.MaxInt32, Hourly: true, AllTime: true}); pages == 0 || req.FromHour != 0; pages++ {
		resp := must[pb.Periods](t, s, OpPeriods, req)
		got.Link, got.AllTime, req.FromHour = resp.LinkClicks, resp.AllTime.GetPeople().GetClicks(), resp.NextHour

		for _, p := range resp.Periods {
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

func TestOnlyAllTimeTotalsOutliveRetention(t *testing.T) {
	for _, n := range []uint32{1, 100} { // 1 click stays in the recent visits; 100 clicks are rolled up into periods
		s := messagetest.New(t, Type())
		ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a"}))
		before := s.Rows()

		recordHourlyClicks(t, s, ref, int(n))
		if n == 1 && s.Rows() != before {
			t.Errorf("a single click made %d rows, want none", s.Rows()-before)
		}

		checkClickSums(t, s, ref, clickSums{n, n, 0, n})
		s.Now += (maxHourlyRetentionDays + 1) * dayMillis
		s.Sweep()
		checkClickSums(t, s, ref, clickSums{n, n, n, 0})
		s.Now += 8 * dayMillis
		s.Sweep()

		checkClickSums(t, s, ref, clickSums{n, n, 0, 0})
		if s.Rows() != before+1 || s.Expiries() != 0 {
			t.Errorf("%d clicks left %d rows and %d expiries, want 1 and 0", n, s.Rows()-before, s.Expiries())
		}
	}
}

func TestExtendingRetentionKeepsStoredPeriods(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a"}))
	recordHourlyClicks(t, s, ref, 100)
	must[pb.Outcome](t, s, OpRecord, &pb.RecordClicks{RetentionDays: 200})
	s.Now += 150 * dayMillis
	s.Sweep()
	checkClickSums(t, s, ref, clickSums{100, 100, 100, 0})
}

func TestClicksFollowLinkAcrossRename(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "old"}))
	recordHourlyClicks(t, s, ref, 50)
	must[pb.Outcome](t, s, OpEdit, &pb.Edit{Address: &pb.Address{Code: "old"}, Update: &pb.UpdateRequest{Alias: new("new")}})

	other := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "old"}))
	recordHourlyClicks(t, s, ref, 1)
	checkClickSums(t, s, ref, clickSums{51, 51, 0, 51})
	must[pb.Outcome](t, s, OpRemove, &pb.Address{Code: "new", Ref: ref})
	recordHourlyClicks(t, s, ref, 1)
	checkClickSums(t, s, other, clickSums{})
}

func TestDeletionLeavesNoPeriods(t *testing.T) {
	for _, op := range []uint8{OpRemove, OpDeleteStats} {
		rowsAfter := func(clicks int) int {
			s := messagetest.New(t, Type())
			ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a"}))
			other := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "b"}))
			recordHourlyClicks(t, s, ref, clicks)
			recordHourlyClicks(t, s, other, 50)
			must[pb.Outcome](t, s, op, &pb.Address{Code: "a"})
			checkClickSums(t, s, ref, clickSums{})
			s.Sweep()
			checkClickSums(t, s, other, clickSums{50, 50, 0, 50})
			return s.Rows()
		}
		if got, want := rowsAfter(3*maxPurge), rowsAfter(0); got != want {
			t.Errorf("operation %d left %d rows, want %d", op, got, want)
		}
	}
}

func TestDeleteStatsKeepsClickCountOfLinkWithClickLimit(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a", MaxClicks: new(uint32(2))}))
	recordHourlyClicks(t, s, ref, 2)
	must[pb.Outcome](t, s, OpDeleteStats, &pb.Address{Code: "a"})
	checkClickSums(t, s, ref, clickSums{Link: 2})
}

func TestRecordCountsClicksOfInheritedLinks(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(putInheritedLink(s, "a"))
	recordHourlyClicks(t, s, ref, 50)
	checkClickSums(t, s, ref, clickSums{50, 50, 0, 50})
}

func TestPeriodPaginationCountsEachClickOnce(t *testing.T) {
	s := messagetest.New(t, Type())
	ref := RefOf(mustInsert(t, s, &pb.Link{ShortCode: "a"}))

	var marks []uint32
	for i := range uint64(maxMarks + 1) {
		marks = append(marks, VisitorMark(i))
	}

	for range 4 {
		s.Now += 10 * hourMillis
		recordHourlyClicks(t, s, ref, 10, marks...)
	}

	recordHourlyClicks(t, s, ref, 20)
	if pages := checkClickSums(t, s, ref, clickSums{60, 60, 0, 60}); pages != 2 {
		t.Errorf("got %d pages, want 2", pages)
	}
}

func TestBreakdownCardinalityIsBounded(t *testing.T) {
	b := new(pb.Breakdown)
	for i := range 2 * (maxValues + 7) {
		addValue(b, fmt.Sprint(i%(maxValues+7)), 1)
	}

	if len(b.Values) != maxValues || b.Other != 14 {
		t.Errorf("got %d values and %d other clicks, want %d and 14", len(b.Values), b.Other, maxValues)
	}
}

func TestSketchIsIndependentOfInsertionOrder(t *testing.T) {
	for _, n := range []uint64{2000, 20_000} {
		mark := func(i uint64) uint32 { return VisitorMark(i*0x9e3779b97f4a7c15&^(registers-1) | i/2) }
		var want, got Registers

		ascending := new(pb.Sketch)
		descending := new(pb.Sketch)
		for i := range n {
			want.add(mark(i))
			addMark(ascending, mark(i))
			addMark(descending, mark(n-1-i))
		}

		if got.Merge(ascending); got != want || !proto.Equal(ascending, descending) {
			t.Errorf("%d visitors: registers correct = %t, sketches equal = %t; want both true", n, got == want, proto.Equal(ascending, descending))
		}
	}
}

func TestEncodingsOfClicksDoNotChange(t *testing.T) {
	visit := &pb.Visit{Hour: 49, Clicks: 2, Bot: true, Values: []string{"CH", ""}, Marks: []uint32{VisitorMark(1<<60 + 5)}}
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
