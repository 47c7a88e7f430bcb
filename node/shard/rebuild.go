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
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/storage"
)

// A halted replica rebuilds itself by fetching the state of a replica that was able to apply the failed log entry. Only the state is
// replaced. The replica keeps its own term and vote, because otherwise it could vote twice in one term. All halted replicas choose the
// same source replica, which serves them one at a time.

// rebuildRetryInterval is the time between two rebuild attempts.
const rebuildRetryInterval = time.Second

var errSendingState = errors.New("another replica is being rebuilt")

// StateRequest asks for a state that includes the entry at Index, and no entry of a term later than Term.
type StateRequest struct {
	Group       uint32
	Index, Term uint64
}

// fetchedState is another replica's state, fetched to recover from fault.
type fetchedState struct {
	fault *fsm.Fault
	state *storage.Install
}

// handleHalt gives up leadership and starts a rebuild attempt, unless one is running. It runs on the supervise goroutine.
func (g *Group) handleHalt(fault *fsm.Fault) {
	g.setServingTerm(0)
	if g.raft().State() == raft.Leader {
		g.TransferToBestVoter(g.ctx)
	}
	if g.rebuilding.Swap(true) {
		return
	}

	g.wg.Go(func() {
		defer g.rebuilding.Store(false)
		if err := g.fetchState(fault); err != nil && g.ctx.Err() == nil {
			g.log.Info("could not rebuild a halted replica, trying again", "error", err)
		}
		sleep.ClosedWithin(rebuildRetryInterval, g.ctx.Done())
	})
}

// fetchState fetches a state that includes the failed entry and passes it to supervise. It does nothing if no replica has such a state.
func (g *Group) fetchState(fault *fsm.Fault) error {
	ctx, cancel := context.WithTimeout(g.ctx, statusTimeout)
	others := g.otherReplicas()
	statuses := g.cfg.FetchStatus(ctx, others)
	cancel()

	// Prefer a healthy source. A source that halted at a later entry is also useful, because an entry can be skipped only once all
	// replicas have halted at it.
	source := slices.IndexFunc(others, func(id string) bool { return statuses[id].Halted == nil && statuses[id].Applied >= fault.Index })
	if source < 0 {
		source = slices.IndexFunc(others, func(id string) bool { return statuses[id].Applied >= fault.Index })
	}
	if source < 0 {
		return nil
	}

	state, err := g.cfg.State.NewInstall()
	if err != nil {
		return err
	}

	err = g.cfg.FetchState(g.ctx, others[source], StateRequest{Group: g.cfg.Group, Index: fault.Index, Term: g.raft().CurrentTerm()}, state)
	if err == nil {
		err = state.Finish()
	}
	if err != nil {
		return errors.Join(err, state.Discard())
	}

	select {
	case g.installCh <- fetchedState{fault, state}:
		return nil
	case <-g.ctx.Done():
		return state.Discard()
	}
}

// SendState writes this replica's state to w; it is the serving side of Config.FetchState. It fails if another transfer of this
// kind is running, or if the state does not satisfy req.
func (g *Group) SendState(req StateRequest, w io.Writer) (err error) {
	if g.sendingState.Swap(true) {
		return errSendingState
	}

	defer g.sendingState.Store(false)
	meta, state, err := g.snaps.Open(liveID)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, state.Close()) }()

	if meta.Index < req.Index || meta.Term > req.Term {
		return fmt.Errorf("the state is at entry %d of term %d, which does not fit the request", meta.Index, meta.Term)
	}

	_, err = io.Copy(w, state)
	return err
}

// installFetched stops Raft, replaces the state, and restarts Raft from the new state.
func (g *Group) installFetched(r fetchedState) {
	g.restart("a halted replica gets the state of another one", func() {
		err := errors.New("the replica has resumed in the meantime")
		if g.Halted() == r.fault {
			err = g.machine.replace(r.state)
		}

		if err != nil {
			g.log.Warn("could not rebuild a halted replica", "error", errors.Join(err, r.state.Discard()))
			return
		}

		g.machine.notifyApplied(false)
		g.log.Warn("rebuilt a halted replica from another one", "index", g.Applied().Index)
	})
}
