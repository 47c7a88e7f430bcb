package question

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

// funnel keeps a moment for each event that could serve a step: its person, a bit for each such step, and its group if it
// could serve the first one, or none.
type funnel struct {
	people  *people
	steps   []condition
	window  int64
	groups  grouping
	moments moments
}

func planFunnel(p *planner, q *pb.ActivityQuestion) analysis {
	f := &funnel{people: p.people, groups: p.grouping(q.GroupBy)}
	f.window = cmp.Or(p.Millis("window_seconds", q.WindowSeconds, 0, check.Century), day)
	if len(q.Steps) == 0 || len(q.Steps) > maxSteps {
		p.Failf("the funnel has %d steps: give it 1 to %d", len(q.Steps), maxSteps)
		return f
	}
	for _, step := range q.Steps {
		f.steps = append(f.steps, p.condition(step.Event, step.Filters))
	}
	return f
}

func (f *funnel) add(e *event.Event, matches bool) {
	m := moment{time: e.Time, second: none}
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
	_, m.owner = f.people.of(e)
	f.moments.add(m)
}

func (*funnel) endPartition() {}

func (f *funnel) size() (int, error) {
	if len(f.groups.texts) > maxRows || f.groups.bytes > serve.MaxPageBytes {
		return 0, errTooLong
	}
	return f.moments.size(), nil
}

func (f *funnel) answer(ctx context.Context, into *pb.ActivityAnswer) error {
	if f.groups.by == nil {
		f.groups.of("") // so that a funnel without people has its row
	}
	rows := make([]*pb.ActivityFunnelRow, len(f.groups.texts))
	for i, name := range f.groups.texts {
		rows[i] = &pb.ActivityFunnelRow{Group: name, People: make([]uint32, len(f.steps))}
	}
	triedFor := make([]int32, len(rows)) // by group: the last person, plus 1
	for own := range f.moments.byOwner(len(f.people.all.texts)) {
		best, reached := int32(none), 0
		// Of equally good groups, the one that the person had first wins.
		for _, group := range f.groupsOf(own, triedFor) {
			if err := ctx.Err(); err != nil {
				return err
			}
			if steps := f.furthest(own, group); steps > reached {
				best, reached = group, steps
			}
		}
		for step := range reached {
			rows[best].People[step]++
		}
	}
	into.Funnel = slices.DeleteFunc(rows, func(row *pb.ActivityFunnelRow) bool { return row.People[0] == 0 && f.groups.by != nil })
	slices.SortFunc(into.Funnel, func(a, b *pb.ActivityFunnelRow) int { return strings.Compare(a.Group, b.Group) })
	return nil
}

// groupsOf returns the groups of a person's starts, by their first time and then by name.
func (f *funnel) groupsOf(own []moment, triedFor []int32) (groups []int32) {
	for instant := range runs(own, 0) {
		before := len(groups)
		for _, m := range instant {
			if m.second != none && triedFor[m.second] != m.owner+1 {
				triedFor[m.second], groups = m.owner+1, append(groups, m.second)
			}
		}
		slices.SortFunc(groups[before:], func(a, b int32) int { return strings.Compare(f.groups.texts[a], f.groups.texts[b]) })
	}
	return groups
}

// furthest returns how many steps a person reaches from their best start in a group.
func (f *funnel) furthest(own []moment, group int32) (reached int) {
	// latest[n] is the latest start from which n steps were reached. A later start leaves more of the window.
	var latest [maxSteps + 1]int64
	for instant := range runs(own, 0) {
		now := instant[0].time
		latest[0] = now
		// Downwards, so that no attempt uses the events of this instant twice.
		for n := reached; n >= 0; n-- {
			if now-latest[n] > f.window {
				continue
			}
			for next := n + f.served(instant, n, group); next > n; next-- {
				latest[next], reached = max(latest[next], latest[n]), max(reached, next)
			}
		}
		if reached == len(f.steps) {
			break
		}
	}
	return reached
}

// served returns how many steps in a row, from a given one, can each get an event of their own from one instant.
func (f *funnel) served(instant []moment, from int, group int32) int {
	serves := func(m moment, step int) bool { return m.first>>step&1 == 1 && (step > 0 || m.second == group) }
	if len(instant) == 1 {
		if serves(instant[0], from) {
			return 1
		}
		return 0
	}
	// This is Kuhn's algorithm for a bipartite matching. holder has the index of each step's event.
	var holder [maxSteps]int
	var visited []int
	var assign func(step, end int) bool
	assign = func(step, end int) bool {
		for i, m := range instant {
			if !serves(m, step) || slices.Contains(visited, i) {
				continue
			}
			visited = append(visited, i)
			if other := slices.Index(holder[from:end], i); other < 0 || assign(from+other, end) {
				holder[step] = i
				return true
			}
		}
		return false
	}
	end := from
	for end < len(f.steps) && assign(end, end) {
		end, visited = end+1, visited[:0]
	}
	return end - from
}
