package shard

import (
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
	case g.LowOnSpace():
		return g.cfg.Registry.WithoutBulk(f)
	}
	return f, nil
}

// LowOnSpace reports whether the group rejects bulk data because its disks are low on space.
func (g *Group) LowOnSpace() bool { return g.cfg.LowSpace != nil && g.cfg.LowSpace() }
