package shard

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage"
)

// A halted replica fetches the state of one that could apply the entry. Only the state is replaced: with another term or
// vote, the replica could vote twice in a term. All halted replicas ask the same source, which serves one at a time.

// rebuildPause is the time between attempts.
const rebuildPause = time.Second

var errLending = errors.New("another replica is being rebuilt")

// StateRequest asks for a state that includes the entry at Index, and none of a term after Term.
type StateRequest struct {
	Group       uint32
	Index, Term uint64
}

// rebuilt is a state that was fetched because of a fault.
type rebuilt struct {
	fault *fsm.Fault
	state *storage.Install
}

// standAside is what watch does for a halted replica.
func (g *Group) standAside(fault *fsm.Fault) {
	g.follow(0)
	if g.raft().State() == raft.Leader {
		g.HandOver(g.ctx)
	}
	if g.rebuilding.Swap(true) {
		return
	}

	g.work.Go(func() {
		defer g.rebuilding.Store(false)
		if err := g.fetchState(fault); err != nil && g.ctx.Err() == nil {
			g.log.Info("could not rebuild a halted replica, trying again", "error", err)
		}
		within(rebuildPause, g.ctx.Done())
	})
}

// fetchState passes a state to watch, if another replica has one.
func (g *Group) fetchState(fault *fsm.Fault) error {
	ctx, cancel := context.WithTimeout(g.ctx, askTimeout)
	others := g.others()
	statuses := g.cfg.Ask(ctx, others)
	cancel()

	source := slices.IndexFunc(others, func(id string) bool { return statuses[id].Halted == nil && statuses[id].Applied >= fault.Index })
	if source < 0 { // a replica that has halted later will do, because a skip needs all at the same entry
		source = slices.IndexFunc(others, func(id string) bool { return statuses[id].Applied >= fault.Index })
	}
	if source < 0 {
		return nil
	}

	state, err := g.cfg.State.NewInstall()
	if err != nil {
		return err
	}

	err = g.cfg.Fetch(g.ctx, others[source], StateRequest{Group: g.cfg.Group, Index: fault.Index, Term: g.raft().CurrentTerm()}, state)
	if err == nil {
		err = state.Finish()
	}
	if err != nil {
		return errors.Join(err, state.Discard())
	}

	select {
	case g.rebuilt <- rebuilt{fault, state}:
		return nil
	case <-g.ctx.Done():
		return state.Discard()
	}
}

// LendState writes this replica's state to w, for Config.Fetch.
func (g *Group) LendState(q StateRequest, w io.Writer) (err error) {
	if g.lending.Swap(true) {
		return errLending
	}

	defer g.lending.Store(false)
	meta, state, err := g.snaps.Open(liveID)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, state.Close()) }()

	if meta.Index < q.Index || meta.Term > q.Term {
		return fmt.Errorf("the state is at entry %d of term %d, which does not fit the request", meta.Index, meta.Term)
	}

	_, err = io.Copy(w, state)
	return err
}

// install replaces the state. Raft is stopped meanwhile, and then continues after the new state.
func (g *Group) install(r rebuilt) {
	g.restart("a halted replica gets the state of another one", func() {
		err := errors.New("the replica has gone on meanwhile")
		if g.Halted() == r.fault {
			err = g.machine.replace(r.state)
		}

		if err != nil {
			g.log.Warn("could not rebuild a halted replica", "error", errors.Join(err, r.state.Discard()))
			return
		}

		g.machine.moved(false)
		g.log.Warn("rebuilt a halted replica from another one", "index", g.Applied().Index)
	})
}
