package query

import (
	"cmp"
	"context"
	"encoding/binary"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

const defaultDepth, maxDepth, maxPaths = 3, 10, 100

// paths finds the most common event sequences within sessions. It keeps an eventRecord for each event of a partition:
//   - owner is the device.
//   - first is the event's label (its interned name or page path), or none if the event cannot be part of a path.
//   - second is the person if the event can start a path, and none otherwise.
type paths struct {
	people *people
	start  condition
	depth  int

	labels  interner
	records recordList
	// found assigns numbers to paths. A path is encoded as its label numbers, four bytes each.
	found      interner
	pathPeople pairs
}

func planPaths(p *planner, req *pb.ActivityQuestion) analysis {
	p.columns |= event.Type | event.Name | event.Path
	p.Between("depth", float64(cmp.Or(req.Depth, defaultDepth)), 1, maxDepth)
	return &paths{people: p.people, start: p.condition(req.Start.GetEvent(), req.Start.GetFilters()), depth: int(cmp.Or(req.Depth, defaultDepth))}
}

func (p *paths) add(e *event.Event, matches bool) {
	m := eventRecord{time: e.Time, owner: p.people.deviceOf(e), first: none, second: none}
	isStep := e.Type == event.Track || e.Type == event.Page || e.Type == event.Screen
	isStart := p.start.matches(e) && (isStep || p.start.name != "")
	if matches && (isStep || isStart) {
		label := e.Name
		if e.Type == event.Page || e.Type == event.Screen {
			label = cmp.Or(e.Path, label)
		}

		m.first = p.labels.of(label)
		if isStart {
			m.second = p.people.of(e)
		}
	}

	p.records.add(m)
}

func (p *paths) endPartition() {
	var steps []eventRecord
	for ownerRecords := range p.records.byOwner(len(p.people.devices.texts)) {
		for session := range splitAtGaps(ownerRecords, sessionGapMillis) {
			steps = slices.DeleteFunc(append(steps[:0], session...), func(m eventRecord) bool { return m.first == none })
			p.follow(steps)
		}
	}
}

// follow records the path that begins at a session's first start event. steps are the session's labeled events.
func (p *paths) follow(steps []eventRecord) {
	// Among events with the same timestamp, put start events first and then sort by label, so that the result does not depend on
	// the read order.
	for instant := range splitAtGaps(steps, 0) {
		slices.SortFunc(instant, func(a, b eventRecord) int {
			return cmp.Or(cmp.Compare(min(b.second, 0), min(a.second, 0)), strings.Compare(p.labels.texts[a.first], p.labels.texts[b.first]))
		})
	}

	start := slices.IndexFunc(steps, func(m eventRecord) bool { return m.second != none })
	if start < 0 {
		return
	}

	var path []byte
	for _, m := range steps[start:min(start+1+p.depth, len(steps))] {
		path = binary.BigEndian.AppendUint32(path, uint32(m.first))
	}

	p.pathPeople.add(p.found.of(string(path)), steps[start].second)
}

func (p *paths) size() (int, error) {
	return p.records.size() + p.labels.bytes + p.found.bytes + p.pathPeople.size(), nil
}

func (p *paths) result(_ context.Context, into *pb.ActivityAnswer) error {
	keepBest := func() {
		slices.SortFunc(into.Paths, func(a, b *pb.ActivityPathRow) int {
			return cmp.Or(cmp.Compare(b.People, a.People), slices.Compare(a.Path, b.Path))
		})
		into.Paths = into.Paths[:min(len(into.Paths), maxPaths)]
	}

	for i, people := range p.pathPeople.count(len(p.found.texts)) {
		row := &pb.ActivityPathRow{People: people}
		for label := range slices.Chunk([]byte(p.found.texts[i]), 4) {
			row.Path = append(row.Path, p.labels.texts[binary.BigEndian.Uint32(label)])
		}
		if into.Paths = append(into.Paths, row); len(into.Paths) == 10*maxPaths {
			keepBest()
		}
	}

	keepBest()
	return nil
}
