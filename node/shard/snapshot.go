package shard

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// snapshotStore presents the live state to Raft as its only snapshot. The state is persistent and records its own applied
// index, so there is no second copy that could disagree with it after a crash.
//
// Taking a local snapshot only makes the state durable. Sending one exports the state. A received snapshot is staged
// separately, until machine.Restore atomically replaces the state with it; List reports the old applied index until then, and the new one
// afterwards.
type snapshotStore struct {
	group *Group
	mu    sync.Mutex // guards count
	count int        // sinks created so far, for unique IDs
}

const (
	liveID     = "live"
	receivedID = "received"
)

// exportWait limits how long an export waits for other exports to finish.
const exportWait = 10 * time.Minute

// List implements raft.SnapshotStore.
func (s *snapshotStore) List() ([]*raft.SnapshotMeta, error) {
	a := s.group.machine.Applied()
	if a.Index == 0 {
		return nil, nil
	}
	return []*raft.SnapshotMeta{snapshotMeta(a)}, nil
}

func snapshotMeta(a fsm.Applied) *raft.SnapshotMeta {
	m := &raft.SnapshotMeta{Version: raft.SnapshotVersionMax, ID: liveID, Index: a.Index, Term: a.Term, ConfigurationIndex: a.ConfigIndex}
	if len(a.Configuration) > 0 {
		m.Configuration = raft.DecodeConfiguration(a.Configuration)
	}
	return m
}

// Open implements raft.SnapshotStore.
func (s *snapshotStore) Open(id string) (_ *raft.SnapshotMeta, _ io.ReadCloser, err error) {
	// Raft opens a received snapshot only to pass it to machine.Restore, which does not read it.
	if strings.HasPrefix(id, receivedID) {
		return &raft.SnapshotMeta{Version: raft.SnapshotVersionMax, ID: id}, io.NopCloser(strings.NewReader("")), nil
	}

	ctx, cancel := context.WithTimeout(s.group.ctx, exportWait)
	defer cancel()

	sending := &s.group.machine.outgoing
	sending.begin()
	defer func() {
		if err != nil {
			sending.end(false)
		}
	}()

	// The child of the latest split must be replicated first; see awaitChild.
	half := s.group.Applied().LastSplit
	if err := s.group.awaitChild(half); err != nil {
		return nil, nil, err
	}

	if err := s.group.machine.flush(); err != nil {
		return nil, nil, fmt.Errorf("snapshot of group %d: %w", s.group.cfg.Group, err)
	}

	var applied fsm.Applied
	export, err := s.group.cfg.State.Export(ctx, func(r kv.Reader) (err error) {
		applied, err = fsm.ReadApplied(r)
		if err != nil {
			return err
		}
		if applied.LastSplit != half { // the shard has split again since the check above
			return errChildNotReplicated
		}
		return nil
	})
	if err != nil {
		return nil, nil, fmt.Errorf("snapshot of group %d: %w", s.group.cfg.Group, err)
	}
	if inject.On(inject.IncompleteSnapshot) {
		applied.Index++
	}

	m := snapshotMeta(applied)
	m.Size = export.Size
	return m, &snapshotStream{Export: export, outgoing: sending}, nil
}

// Create implements raft.SnapshotStore, for local and for received snapshots. Nothing is ever written to the sink of a
// local one.
func (s *snapshotStore) Create(_ raft.SnapshotVersion, index, _ uint64, _ raft.Configuration, _ uint64, _ raft.Transport) (raft.SnapshotSink, error) {
	s.mu.Lock()
	s.count++
	id := fmt.Sprintf("%s-%d", receivedID, s.count)
	s.mu.Unlock()
	return &sink{group: s.group, id: id, index: index}, nil
}

// discard deletes a received state that was not installed.
func (s *snapshotStore) discard() {
	if err := s.group.machine.stageSnapshot(nil); err != nil {
		s.group.log.Warn("could not remove a received snapshot", "error", err)
	}
}

// sink stages a received snapshot on disk. For a local snapshot it does nothing.
type sink struct {
	group   *Group
	id      string
	index   uint64
	install *storage.Install // nil until something is written
	done    bool
}

func (s *sink) ID() string { return s.id }

func (s *sink) Write(b []byte) (int, error) {
	if s.install == nil {
		if applied := s.group.machine.Applied().Index; s.index < applied {
			return 0, fmt.Errorf("snapshot at entry %d is older than the state at %d", s.index, applied)
		}

		in, err := s.group.cfg.State.NewInstall()
		if err != nil {
			return 0, err
		}
		s.install = in
	}
	return s.install.Write(b)
}

// Close makes a received state ready for Restore. Raft calls it twice for local snapshots.
func (s *sink) Close() error {
	if s.done || s.install == nil {
		return nil
	}

	s.done = true
	if err := s.install.Finish(); err != nil {
		return errors.Join(err, s.install.Discard())
	}
	return s.group.machine.stageSnapshot(s.install)
}

func (s *sink) Cancel() error {
	if s.done || s.install == nil {
		return nil
	}
	s.done = true
	return s.install.Discard()
}
