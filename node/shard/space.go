package shard

import (
	"github.com/holdfastdb/holdfast/fsm"
)

// admitByDiskSpace applies admission control for disk space. It returns the frame to propose in place of f, without the commands
// for which the Raft group has no disk space, or an error if the whole frame is rejected.
func (g *Group) admitByDiskSpace(f *fsm.Frame) (*fsm.Frame, error) {
	switch {
	case g.cfg.QuorumDiskFull == nil:
	case g.cfg.QuorumDiskFull():
		return g.cfg.Registry.OnlyEssential(f)
	case g.diskFull() && !g.cfg.Registry.AllEssential(f):
		return nil, fsm.ErrDiskFull // leadership is being transferred, and the client retries on the next leader
	case g.LowOnSpace():
		return g.cfg.Registry.WithoutBulk(f)
	}
	return f, nil
}

// LowOnSpace reports whether the group rejects bulk data because its disks are low on space.
func (g *Group) LowOnSpace() bool { return g.cfg.QuorumDiskLow != nil && g.cfg.QuorumDiskLow() }
