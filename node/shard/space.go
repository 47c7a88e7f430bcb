package shard

import (
	"errors"
	"fmt"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

// withinSpace returns the part of a frame that the disks of the group have space for.
func (g *Group) withinSpace(f *fsm.Frame) (*fsm.Frame, error) {
	switch {
	case g.cfg.NoSpace == nil:
	case g.cfg.NoSpace():
		return g.cfg.Registry.OnlyEssential(f)
	case g.cfg.DiskFull != nil && g.cfg.DiskFull() && !g.cfg.Registry.Essential(f):
		return nil, fsm.ErrDiskFull // the caller retries with the next leader
	case g.cfg.LowSpace != nil && g.cfg.LowSpace():
		return g.cfg.Registry.WithoutBulk(f)
	}
	return f, nil
}

// TruncateLog stores the state and deletes the entries before index, regardless of Config.TrailingEntries. It does
// nothing while another replica is receiving the state. Calls must not overlap.
func (g *Group) TruncateLog(index uint64) error {
	r := g.raft()
	if g.machine.sending.busy() || g.HasHalted() {
		return nil
	}
	usual, last := r.ReloadableConfig(), r.LastIndex()
	short := usual
	short.TrailingLogs = min(usual.TrailingLogs, last-min(index, last)+1)
	if err := r.ReloadConfig(short); err != nil {
		return fmt.Errorf("truncate the log of group %d: %w", g.cfg.Group, err)
	}
	err := r.Snapshot().Error()
	if errors.Is(err, raft.ErrNothingNewToSnapshot) || errors.Is(err, raft.ErrRaftShutdown) {
		err = nil
	}
	if err := errors.Join(err, r.ReloadConfig(usual)); err != nil {
		return fmt.Errorf("truncate the log of group %d: %w", g.cfg.Group, err)
	}
	return nil
}
