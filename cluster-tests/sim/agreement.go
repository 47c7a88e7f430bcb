package sim

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/cluster-tests/check/roundtrip"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// replicaState summarizes one replica's state at an applied index.
type replicaState struct {
	server string
	index  uint64
	hash   uint64
	rows   map[uint8]int // row counts by data type
}

// checkAgreement waits until all replicas of each group have applied the same entries, and compares their states. It
// returns the common state of each group.
func (c *Cluster) checkAgreement(ctx context.Context) (map[uint32]*replicaState, error) {
	agreed := make(map[uint32]*replicaState)
	var errs []error
	for group := range c.shards() + 1 {
		for {
			common, retry, err := c.compareReplicas(group)
			if err == nil {
				agreed[group] = common
				break
			}

			if ctxErr := sleep.For(ctx, time.Second); !retry || ctxErr != nil {
				errs = append(errs, fmt.Errorf("replicas of group %d: %w", group, errors.Join(err, ctxErr)))
				break
			}
		}
	}

	return agreed, errors.Join(errs...)
}

// compareReplicas compares the replicas of a group and returns their common state. On an error, retry reports whether the replicas
// may still converge, for example because one is lagging.
func (c *Cluster) compareReplicas(group uint32) (first *replicaState, retry bool, err error) {
	count := 0
	for _, s := range c.list() {
		p := s.running()
		if p == nil {
			return nil, true, fmt.Errorf("%s is not running", s.name)
		}

		g, ok := p.Node.Group(group)
		if !ok {
			continue
		}

		st, err := readState(s.name, g)
		if err != nil {
			return nil, true, err
		}

		count++
		switch {
		case first == nil:
			first = st
		case st.index != first.index:
			return nil, true, fmt.Errorf("%s is at entry %d, %s at %d", first.server, first.index, st.server, st.index)
		case st.hash != first.hash:
			return nil, false, fmt.Errorf("the states of %s and %s differ at entry %d", first.server, st.server, st.index)
		}
	}

	if count < 3 {
		return nil, true, fmt.Errorf("only %d replicas", count)
	}
	return first, false, nil
}

func readState(server string, g *shard.Group) (_ *replicaState, err error) {
	view, err := g.View()
	if err != nil {
		return nil, err
	}
	defer view.Close()

	at, err := fsm.ReadApplied(view)
	if err != nil {
		return nil, err
	}

	it, err := view.Iter(nil, nil)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, it.Close()) }()

	st := &replicaState{server: server, index: at.Index, rows: make(map[uint8]int)}
	for it.Next() {
		st.rows[it.Key()[0]]++
		st.hash = xxh3.HashSeed(it.Value(), xxh3.HashSeed(it.Key(), st.hash))
	}
	return st, it.Err()
}

// checkInvariants runs each data type's consistency check, such as that every blob has an owner, on one replica of each shard.
func (c *Cluster) checkInvariants() error {
	var errs []error
	checked := make(map[uint32]bool)
	for _, s := range c.list() {
		p := s.running()
		for id := uint32(1); p != nil && id <= c.shards(); id++ {
			if g, ok := p.Node.Group(id); ok && !checked[id] {
				checked[id] = true
				errs = append(errs, checkRows(id, g))
			}
		}
	}
	return errors.Join(errs...)
}

func checkRows(id uint32, g *shard.Group) error {
	view, err := g.View()
	if err != nil {
		return err
	}
	defer view.Close()

	at, err := fsm.ReadApplied(view)
	if err != nil {
		return err
	}

	types, _ := serve.StateMachines(all.Types)
	for _, t := range types {
		if t.Check == nil {
			continue
		}
		if err := t.Check(view, at.Time); err != nil {
			return fmt.Errorf("shard %d: %s: %w", id, t.Name, err)
		}
	}

	return nil
}

// checkRestore takes a backup, and verifies that it matches both the cluster and a new cluster restored from the backup.
func (c *Cluster) checkRestore(l *load, r *Report) error {
	ctx, cancel := context.WithTimeout(context.Background(), startTimeout)
	defer cancel()

	// Expiry sweeps and leader jobs keep changing rows, so the backup is compared with the states just before and after it.
	before, err := c.rows()
	if err != nil {
		return err
	}
	var after roundtrip.Rows
	backedUp, err := roundtrip.Check(ctx, l.clients[0].Conn(), func() (err error) {
		after, err = c.rows()
		return err
	})
	if err != nil {
		return err
	}

	r.RestoredRows = len(backedUp)
	if err := backedUp.CheckBetween(before, after); err != nil {
		return fmt.Errorf("the backup differs from the cluster: %w", err)
	}
	return nil
}

// rows reads the rows of all groups from their leaders.
func (c *Cluster) rows() (roundtrip.Rows, error) {
	rows := make(roundtrip.Rows)
	for id := range c.shards() + 1 {
		leader := c.leader(id)
		if leader == nil {
			return nil, fmt.Errorf("group %d has no leader", id)
		}

		group, _ := leader.running().Node.Group(id)
		if err := rows.AddGroup(id, group); err != nil {
			return nil, err
		}
	}
	return rows, nil
}
