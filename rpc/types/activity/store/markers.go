package store

import (
	"context"
	"encoding/hex"
	"slices"

	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
)

// Tombstones holds the tombstones of one partition. It is not safe for concurrent use.
type Tombstones struct {
	project *project.Project
	byHash  map[project.Hash]*state.Marker

	// lastSubject and last cache the most recent lookup. Files are sorted by device, so consecutive events often have the same id.
	lastSubject subject
	last        *state.Marker
}

// subject is the id whose erasure affects an event.
type subject struct {
	kind project.Purpose
	id   string
}

func subjectOf(e *event.Event) subject {
	if e.UserID != "" {
		return subject{project.ForUser, e.UserID}
	}
	return subject{project.ForDevice, e.AnonymousID}
}

func (m *Tombstones) add(page *state.Listed) error {
	for _, marker := range page.Markers {
		if len(marker.Hash) == machine.HashSize {
			m.byHash[project.Hash(marker.Hash)] = marker
		}
	}
	return nil
}

// Tombstones reads all tombstones of a partition.
func (s *Store) Tombstones(ctx context.Context, p *project.Project, partition []byte) (*Tombstones, error) {
	m := &Tombstones{project: p, byHash: make(map[project.Hash]*state.Marker)}
	return m, s.Each(ctx, machine.OpTombstones, partition, nil, m.add)
}

// TombstonesFor reads only the tombstones that may affect the given events.
func (s *Store) TombstonesFor(ctx context.Context, p *project.Project, partition []byte, events []event.Event) (*Tombstones, error) {
	m := &Tombstones{project: p, byHash: make(map[project.Hash]*state.Marker)}
	read := func(subjects map[subject]bool) error {
		const perQuery = 4096
		var hashes [][]byte
		for one := range subjects {
			hash := p.Hash(one.kind, one.id)
			hashes = append(hashes, hash[:])
		}

		for only := range slices.Chunk(hashes, perQuery) {
			if err := s.Each(ctx, machine.OpTombstones, partition, only, m.add); err != nil {
				return err
			}
		}
		return nil
	}

	subjects := make(map[subject]bool)
	aliases := make(map[subject]bool)

	for i := range events {
		subjects[subjectOf(&events[i])] = true
	}

	if err := read(subjects); err != nil {
		return nil, err
	}

	for _, marker := range m.byHash {
		if marker.Alias != "" {
			aliases[subject{project.ForUser, marker.Alias}] = true
		}
	}
	return m, read(aliases)
}

// Len returns the number of tombstones.
func (m *Tombstones) Len() int { return len(m.byHash) }

// Apply returns the effect of the tombstones on e, and anonymizes e in place if required. It needs the columns event.TombstoneColumns.
func (m *Tombstones) Apply(e *event.Event) machine.ErasureEffect {
	if len(m.byHash) == 0 {
		return machine.Kept
	}
	if s := subjectOf(e); s != m.lastSubject {
		m.lastSubject, m.last = s, m.byHash[m.project.Hash(s.kind, s.id)]
	}

	effect := machine.ErasureEffectOf(m.last, e.Time, e.DeviceTime, e.Received)
	if effect != machine.Anonymized {
		return effect
	}

	if ofAlias := m.byHash[m.project.Hash(project.ForUser, m.last.Alias)]; machine.ErasureEffectOf(ofAlias, e.Time, e.DeviceTime, e.Received) == machine.Erased {
		return machine.Erased
	}

	// Equal ids map to equal pseudonyms, so that devices keep their sessions and duplicates are still detected.
	e.UserID, e.AnonymousID, e.MessageID = m.last.Alias, m.pseudonym(e.AnonymousID), m.pseudonym(e.MessageID)
	e.Properties = event.NoProperties
	return effect
}

func (m *Tombstones) pseudonym(id string) string {
	if id == "" {
		return ""
	}
	hash := m.project.Hash(project.ForNewID, m.last.Alias+"\x00"+id)
	return hex.EncodeToString(hash[:])
}
