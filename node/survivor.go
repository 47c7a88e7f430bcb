package node

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"reflect"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/recovery"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// survivor is a stopped node during a disaster recovery. Only its storage is open.
type survivor struct {
	stores
	cfg Config
	log *slog.Logger
	dir *datadir.Dir
}

// Report describes the data directory of a stopped node for a recovery, without changing any data. It uses only Dir, FS and Encryption
// from cfg.
func Report(ctx context.Context, cfg Config) (r recovery.Report, err error) {
	err = withSurvivor(ctx, cfg, true, func(s survivor) (err error) {
		r, err = s.report(ctx)
		return err
	})
	return r, err
}

// Recover applies a recovery plan to the data directory of a stopped node. If Recover is interrupted, the node does not start until
// Recover has been run again. It uses the data types from cfg, and the fields that Report uses.
func Recover(ctx context.Context, cfg Config, p *recovery.Plan) error {
	return withSurvivor(ctx, cfg, false, func(s survivor) error {
		if s.dir.ClusterID() == p.Cluster {
			return nil
		}
		if err := s.begin(ctx, p); err != nil {
			return err
		}

		for i := range p.Groups {
			if err := s.recoverGroup(ctx, p, &p.Groups[i]); err != nil {
				return fmt.Errorf("recover shard %d: %w", p.Groups[i].ID, err)
			}
		}

		if err := s.removeCancelled(p); err != nil {
			return err
		}
		return s.dir.EndRecovery(p.Cluster)
	})
}

// withSurvivor opens the storage of a stopped node, calls f, and closes the storage.
func withSurvivor(ctx context.Context, cfg Config, readOnly bool, f func(survivor) error) (err error) {
	s := survivor{cfg: cfg, log: slog.New(slog.DiscardHandler)}
	defer func() { err = errors.Join(err, s.close()) }()

	if s.dir, err = datadir.OpenStopped(ctx, cfg.dirOptions()); err != nil {
		return err
	}
	if s.shardTypes, err = fsm.New(cfg.Types...); err != nil {
		return err
	}

	s.state, err = storage.Open(storage.Options{
		Divide: s.shardTypes.Divide,
		FS:     cfg.FS, Dir: s.dir.State().Path, Keys: s.dir.Keys(), ReadOnly: readOnly, Logger: s.log, OnFatal: datadir.ExitUnreadable,
	})
	if err != nil {
		return err
	}

	logOptions := raftlog.Options{FS: cfg.FS, Keys: s.dir.Keys(), ReadOnly: readOnly, Logger: s.log}
	if s.shardLogs, err = s.dir.ShardLogs().OpenLogs(logOptions); err != nil {
		return err
	}
	if s.catalogLog, err = s.dir.CatalogLog().OpenLogs(logOptions); err != nil {
		return err
	}
	return f(s)
}

// report describes the directory. During an interrupted recovery, it returns the report that the plan was made from.
func (s survivor) report(ctx context.Context) (r recovery.Report, _ error) {
	if s.dir.PendingRecoveryCode() != "" {
		err := s.dir.ReadReport(&r)
		return r, err
	}

	view := s.state.Shard(catalogGroup).View()
	defer view.Close()

	t, _, err := catalog.ReadTopology(catalog.View(view), nil)
	if err != nil {
		return r, err
	}

	r = recovery.Report{
		Level: fsm.Level, ClusterLevel: t.Level(), Cluster: s.dir.ClusterID(), Node: s.dir.NodeID(), Epoch: t.Cluster.Epoch,
		Members: make(map[string]string), Replicas: make(map[uint32]recovery.Replica),
	}

	for _, n := range t.Members() {
		r.Members[n.ID] = n.Name
	}

	for _, listed := range t.Shards {
		r.Shards = append(r.Shards, listed.ID)
	}

	r.Splits = recovery.Splits(&t)

	// Try every possible ID, because the local catalog can be missing shards after a split or an earlier recovery.
	for group := range uint32(catalog.MaxShards + 1) {
		replica, err := s.describe(ctx, group)
		if err != nil {
			return r, fmt.Errorf("read shard %d: %w", group, err)
		}
		if replica.Index > 0 || replica.Gen > 0 {
			r.Replicas[group] = replica
		}
	}

	return r, nil
}

// describe returns the log position and generation of the local replica of a group.
func (s survivor) describe(ctx context.Context, group uint32) (r recovery.Replica, err error) {
	if group != catalogGroup && s.dir.LacksLog(group) {
		return r, nil
	}

	log, err := s.openLog(group)
	if err != nil {
		return r, err
	}
	defer func() { err = errors.Join(err, log.Close()) }()

	if r, err = recovery.Describe(ctx, s.state.Shard(group), log); err != nil || group == catalogGroup {
		r.Gen = 1
		return r, err
	}

	owner, err := log.Get([]byte(keyReplica))
	if err == nil {
		_, err = fmt.Sscanf(string(owner), s.dir.NodeID()+"/%d", &r.Gen)
	} else if errors.Is(err, raftlog.ErrKeyNotFound) {
		err = nil
	}
	return r, err
}

// begin checks that the plan was made from the directory's current state, and marks the directory as being recovered.
func (s survivor) begin(ctx context.Context, p *recovery.Plan) error {
	if s.dir.PendingRecoveryCode() == p.Code {
		return nil
	}
	if err := s.dir.CheckRecovered(); err != nil {
		return err
	}

	now, err := s.report(ctx)
	if err != nil {
		return err
	}

	if planned, _ := p.Report(now.Node); !reflect.DeepEqual(planned, now) {
		return fmt.Errorf("the plan has no current report of %s: keep all survivors stopped, and make their reports again", s.cfg.Dir)
	}
	return s.dir.BeginRecovery(p.Code, now)
}

// recoverGroup rewrites a group on the node that the plan chose for it. The other survivors discard their copy of the catalog.
func (s survivor) recoverGroup(ctx context.Context, p *recovery.Plan, g *recovery.Group) (err error) {
	chosen := g.Node == s.dir.NodeID()
	if !chosen && g.ID != catalogGroup {
		return nil // the node deletes its copy when it has received the new catalog
	}

	log, err := s.openLog(g.ID)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, log.Close()) }()

	state := s.state.Shard(g.ID)
	if !chosen {
		return errors.Join(state.Destroy(), resetLog(log, 1))
	}

	types := s.cfg.Types
	if g.ID == catalogGroup {
		types = append([]fsm.Type{catalog.OfflineType(s.cfg.SettingOwners...)}, s.cfg.CatalogTypes...)
	}

	registry, err := fsm.New(types...)
	if err != nil {
		return err
	}

	term, err := p.Rewrite(ctx, g, registry, state, log)
	if err != nil {
		return err
	}

	if err := s.state.Sync(); err != nil {
		return err
	}
	return errors.Join(resetLog(log, term), log.Set([]byte(keyReplica), []byte(g.ReplicaID())))
}

// removeCancelled deletes the empty children of cancelled splits, because their IDs will be reused.
func (s survivor) removeCancelled(p *recovery.Plan) error {
	own, _ := p.Report(s.dir.NodeID())
	for group := range own.Replicas {
		if slices.ContainsFunc(p.Groups, func(g recovery.Group) bool { return g.ID == group }) {
			continue
		}

		log, err := s.openLog(group)
		if err == nil {
			err = s.destroy(group, log)
		}
		if err != nil {
			return err
		}
	}

	return nil
}

// resetLog deletes all entries, and raises the term to at least the given one. Storing the term also syncs the deletion.
func resetLog(log raftlog.Log, term uint64) error {
	first, firstErr := log.FirstIndex()
	last, lastErr := log.LastIndex()

	current, err := log.GetUint64([]byte(raftlog.KeyCurrentTerm))
	if err = errors.Join(firstErr, lastErr, err); err == nil && last > 0 {
		err = log.DeleteRange(first, last)
	}
	if err != nil {
		return err
	}
	return log.SetUint64([]byte(raftlog.KeyCurrentTerm), max(term, current+1))
}
