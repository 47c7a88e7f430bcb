package query

import (
	"cmp"
	"context"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

const maxSteps = 16

// funnel counts the people who complete a sequence of steps within a time window. It keeps an eventRecord for each event that
// matches a step, with these fields:
//   - owner is the person.
//   - first has a bit for each step that the event matches.
//   - second is the event's group_by group if it matches the first step, and none otherwise.
type funnel struct {
	people  *people
	steps   []condition
	window  int64
	groups  grouping
	records recordList
}

func planFunnel(p *planner, req *pb.ActivityQuestion) analysis {
	f := &funnel{people: p.people, groups: p.grouping(req.GroupBy)}
	f.window = cmp.Or(p.Millis("window_seconds", req.WindowSeconds, 0, check.MaxDurationSeconds), day)
	if len(req.Steps) == 0 || len(req.Steps) > maxSteps {
		p.Failf("the funnel has %d steps: give it 1 to %d", len(req.Steps), maxSteps)
		return f
	}

	for _, step := range req.Steps {
		f.steps = append(f.steps, p.condition(step.Event, step.Filters))
	}
	return f
}

func (f *funnel) add(e *event.Event, matches bool) {
	m := eventRecord{time: e.Time, second: none}
	for i := 0; matches && i < len(f.steps); i++ {
		if f.steps[i].matches(e) {
			m.first |= 1 << i
		}
	}

	if m.first == 0 {
		return
	}
	if m.first&1 == 1 {
		m.second = f.groups.groupOf(e)
	}

	m.owner = f.people.of(e)
	f.records.add(m)
}

func (*funnel) endPartition() {}

func (f *funnel) size() (int, error) {
	if len(f.groups.texts) > maxRows || f.groups.bytes > serve.MaxPageBytes {
		return 0, errTooLong
	}
	return f.records.size(), nil
}

func (f *funnel) result(ctx context.Context, into *pb.ActivityAnswer) error {
	if f.groups.by == nil {
		f.groups.of("") // so that an ungrouped funnel has one result row even if it counts no people
	}

	rows := make([]*pb.ActivityFunnelRow, len(f.groups.texts))
	for i, name := range f.groups.texts {
		rows[i] = &pb.ActivityFunnelRow{Group: name, People: make([]uint32, len(f.steps))}
	}

	for ownerRecords := range f.records.byOwner(len(f.people.all.texts)) {
		if err := ctx.Err(); err != nil {
			return err
		}
		reached, group := f.furthest(ownerRecords)
		for step := range reached {
			rows[group].People[step]++
		}
	}

	into.Funnel = slices.DeleteFunc(rows, func(row *pb.ActivityFunnelRow) bool { return row.People[0] == 0 && f.groups.by != nil })
	slices.SortFunc(into.Funnel, func(a, b *pb.ActivityFunnelRow) int { return strings.Compare(a.Group, b.Group) })
	return nil
}

// start is an event that satisfied the first step.
type start struct {
	time  int64
	group int32
}

// furthest returns the number of steps that a person completed from their best start, and the group of that start. The best start
// is the one that reached that number of steps first. On a tie, it is the latest such start.
func (f *funnel) furthest(ownerRecords []eventRecord) (reached int, group int32) {
	// latest[n] is the latest start from which n steps were reached. A later start leaves more of the window.
	var latest [maxSteps + 1]start
	advance := func(instant []eventRecord, n int, from start) {
		for next, last := n+1, n+f.matchableSteps(instant, n, from.group); next <= last; next++ {
			if next > reached {
				latest[next], reached, group = from, next, from.group
			} else if from.time > latest[next].time {
				latest[next] = from
			}
		}
	}

	for instant := range splitAtGaps(ownerRecords, 0) {
		now := instant[0].time
		before := latest
		instant = f.pruneInstant(instant)

		// Try new starts first, because a later start is better. Then extend each earlier attempt from the progress that it had
		// before this instant, so that no event is used for two steps.
		steps := reached
		for _, m := range instant {
			if m.second != none {
				advance(instant, 0, start{now, m.second})
			}
		}

		for n := 1; n <= steps; n++ {
			if now-before[n].time <= f.window {
				advance(instant, n, before[n])
			}
		}

		if reached == len(f.steps) {
			break
		}
	}

	return reached, group
}

// pruneInstant sorts the events of one instant (those with the same timestamp) by group name, so that the result does not depend
// on the read order. Among events that match the same steps, it keeps only as many as the funnel has steps.
func (f *funnel) pruneInstant(instant []eventRecord) []eventRecord {
	if len(instant) == 1 {
		return instant
	}

	nameOf := func(m eventRecord) string {
		if m.second == none {
			return ""
		}
		return f.groups.texts[m.second]
	}

	counts := make(map[int32]int)
	sorted := slices.SortedFunc(slices.Values(instant), func(a, b eventRecord) int { return strings.Compare(nameOf(a), nameOf(b)) })
	return slices.DeleteFunc(sorted, func(m eventRecord) bool {
		counts[m.first]++
		return counts[m.first] > len(f.steps)
	})
}

// matchableSteps returns how many consecutive steps, starting at from, can each be matched to a distinct event of one instant.
func (f *funnel) matchableSteps(instant []eventRecord, from int, group int32) int {
	matchesStep := func(m eventRecord, step int) bool { return m.first>>step&1 == 1 && (step > 0 || m.second == group) }
	if len(instant) == 1 {
		if matchesStep(instant[0], from) {
			return 1
		}
		return 0
	}

	// This is Kuhn's algorithm for a bipartite matching. eventOfStep has the index of each step's event.
	var eventOfStep [maxSteps]int
	var visited []int
	var assign func(step, end int) bool
	assign = func(step, end int) bool {
		for i, m := range instant {
			if !matchesStep(m, step) || slices.Contains(visited, i) {
				continue
			}

			visited = append(visited, i)
			if other := slices.Index(eventOfStep[from:end], i); other < 0 || assign(from+other, end) {
				eventOfStep[step] = i
				return true
			}
		}
		return false
	}

	end := from
	for end < len(f.steps) && assign(end, end) {
		end++
		visited = visited[:0]
	}
	return end - from
}
