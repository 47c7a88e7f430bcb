package store

import (
	"context"
	"encoding/hex"
	"maps"
	"slices"

	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
)

// Markers has deletions of one partition. It is not safe for concurrent use.
type Markers struct {
	project *project.Project
	byHash  map[project.Hash]*state.Marker

	// Files are sorted by device, so the same id often comes again.
	lastID string
	last   *state.Marker
}

// Markers reads the markers of a partition. If events are given, it reads only the ones that may affect them.
func (s *Store) Markers(ctx context.Context, p *project.Project, partition []byte, events []event.Event) (*Markers, error) {
	m := &Markers{project: p, byHash: make(map[project.Hash]*state.Marker)}
	add := func(page *state.Listed) error {
		for _, marker := range page.Markers {
			if len(marker.Hash) == machine.HashSize {
				m.byHash[project.Hash(marker.Hash)] = marker
			}
		}
		return nil
	}
	if events == nil {
		return m, s.Each(ctx, machine.OpMarkers, partition, nil, add)
	}
	hashes := make(map[string][]byte)
	for i := range events {
		if id := events[i].Subject(); hashes[id] == nil {
			hash := p.Hash(id)
			hashes[id] = hash[:]
		}
	}
	const perQuery = 4096
	for only := range slices.Chunk(slices.Collect(maps.Values(hashes)), perQuery) {
		if err := s.Each(ctx, machine.OpMarkers, partition, only, add); err != nil {
			return nil, err
		}
	}
	return m, nil
}

// Len returns the number of markers.
func (m *Markers) Len() int { return len(m.byHash) }

// Apply returns the fate of an event, and anonymizes it if that is its fate. It needs the columns event.Identity.
func (m *Markers) Apply(e *event.Event) machine.Fate {
	if len(m.byHash) == 0 {
		return machine.Kept
	}
	if id := e.Subject(); id != m.lastID {
		m.lastID, m.last = id, m.byHash[m.project.Hash(id)]
	}
	fate := machine.FateOf(m.last, e.Time, e.DeviceTime)
	if fate == machine.Anonymized {
		// Equal ids stay equal, so that devices keep their sessions and copies are still recognized.
		e.UserID, e.AnonymousID, e.MessageID = m.last.Alias, m.disguise(e.AnonymousID), m.disguise(e.MessageID)
		e.Properties = event.NoProperties
	}
	return fate
}

func (m *Markers) disguise(id string) string {
	if id == "" {
		return ""
	}
	hash := m.project.Hash(m.last.Alias + "\x00" + id)
	return hex.EncodeToString(hash[:])
}
