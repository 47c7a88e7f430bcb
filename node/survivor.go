package node

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"reflect"
	"slices"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/recovery"
	"github.com/holdfastdb/holdfast/storage"
	"github.com/holdfastdb/holdfast/storage/crypt"
	"github.com/holdfastdb/holdfast/storage/raftlog"
	"github.com/holdfastdb/holdfast/storage/raftlog/bolt"
)

// reportFile has the node's report from before its last recovery, so that a repetition arrives at the same plan.
const reportFile = "recovery.json"

// survivor is a stopped node, of which only the storage is open.
type survivor struct{ *Node }

// Report describes the data directory of a stopped node for a recovery, and changes no data. Of cfg, it uses Dir, FS and
// Encryption.
func Report(ctx context.Context, cfg Config) (r recovery.Report, err error) {
	err = withSurvivor(ctx, cfg, true, func(s survivor) (err error) {
		r, err = s.report(ctx)
		return err
	})
	return r, err
}

// Recover applies a plan to the data directory of a stopped node. If it is interrupted, the node does not start until it
// was repeated. Of cfg, it uses the data types and what Report uses.
func Recover(ctx context.Context, cfg Config, p *recovery.Plan) error {
	return withSurvivor(ctx, cfg, false, func(s survivor) error {
		if s.identity.ClusterID == p.Cluster {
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
		s.identity.ClusterID, s.identity.Recovering = p.Cluster, ""
		return s.identity.save(s.filesystem(), cfg.Dir)
	})
}

func withSurvivor(ctx context.Context, cfg Config, readOnly bool, f func(survivor) error) (err error) {
	s := survivor{&Node{cfg: cfg, log: slog.New(slog.DiscardHandler), stop: func() {}}}
	defer func() { err = errors.Join(err, s.Close()) }()
	if err := s.identify(ctx); err != nil {
		return err
	}
	disk := s.filesystem()
	if s.shardReg, err = fsm.New(cfg.Types...); err != nil {
		return err
	}
	s.state, err = storage.Open(storage.Options{
		Divide: s.shardReg.Divide,
		FS:     cfg.FS, Dir: disk.PathJoin(cfg.Dir, stateDir), Keys: s.keys, ReadOnly: readOnly, Logger: s.log, OnFatal: unreadable,
	})
	if err != nil {
		return err
	}
	for i, into := range []*raftlog.Provider{&s.logs, &s.catLogs} {
		var logs raftlog.Provider
		where := s.parts()[1+i]
		if dir := disk.PathJoin(cfg.Dir, where.name); where.bolt {
			logs, err = bolt.Open(bolt.Options{Dir: dir, Keys: s.keys, ReadOnly: readOnly})
		} else {
			logs, err = raftlog.Open(raftlog.Options{FS: cfg.FS, Dir: dir, Keys: s.keys, ReadOnly: readOnly, Logger: s.log, OnFatal: unreadable})
		}
		if err != nil {
			return err
		}
		*into = logs
	}
	return f(s)
}

// identify reads the identity and the keys, and checks that the directory is complete and not in use.
func (s survivor) identify(ctx context.Context) (err error) {
	disk, dir := s.filesystem(), s.cfg.Dir
	if s.identity, _, err = loadIdentity(disk, dir); err != nil {
		return err
	}
	if s.identity.ClusterID == "" {
		return fmt.Errorf("%s is not the data directory of a member of a cluster: check --data", dir)
	}
	if info, err := os.Stat(disk.PathJoin(dir, identityFile)); err == nil && s.cfg.FS == nil {
		if uid, ok := ownerOf(info); ok && uid != os.Geteuid() {
			return fmt.Errorf("data directory %s belongs to user %d: run this as that user, or the node cannot read the new files", dir, uid)
		}
	}
	s.cfg.BoltLog = s.identity.RaftLog == logBolt
	if err := s.checkDir(disk, true); err != nil {
		return err
	}
	lock, err := disk.Lock(disk.PathJoin(dir, stateDir, "LOCK"))
	if err != nil {
		return fmt.Errorf("cannot lock data directory %s: stop the node first: %w", dir, err)
	}
	defer func() { err = errors.Join(err, lock.Close()) }() // the state database takes it again
	var ring crypt.Ring
	if load := s.cfg.Encryption.Ring; load != nil {
		if ring, err = load(ctx); err != nil {
			return err
		}
	}
	s.keys, err = readKeys(disk, dir, ring)
	return err
}

func (s survivor) report(ctx context.Context) (r recovery.Report, _ error) {
	if s.identity.Recovering != "" {
		f, err := s.filesystem().Open(s.filesystem().PathJoin(s.cfg.Dir, reportFile))
		if err == nil {
			err = errors.Join(json.NewDecoder(f).Decode(&r), f.Close())
		}
		return r, err
	}
	view := s.state.Shard(catalogGroup).View()
	defer view.Close()
	t, _, err := catalog.ReadTopology(catalog.View(view), nil)
	if err != nil {
		return r, err
	}
	r = recovery.Report{
		Level: fsm.Level, Cluster: s.identity.ClusterID, Node: s.identity.NodeID, Epoch: t.Cluster.Epoch,
		Members: make(map[string]string), Replicas: make(map[uint32]recovery.Replica),
	}
	for _, n := range t.Nodes {
		if n.State != catalog.Removed {
			r.Members[n.ID] = n.Name
		}
	}
	for _, shard := range t.Shards {
		r.Shards = append(r.Shards, shard.ID)
	}
	r.Splits = recovery.Splits(&t)
	// The catalog can lack shards after a split, and after an earlier recovery.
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

func (s survivor) openLog(group uint32) (raftlog.Log, error) {
	if group == catalogGroup {
		return s.catLogs.Open(group)
	}
	return s.logs.Open(group)
}

func (s survivor) describe(ctx context.Context, group uint32) (r recovery.Replica, err error) {
	if s.cfg.BoltLog && group != catalogGroup {
		if _, err := os.Stat(s.filesystem().PathJoin(s.cfg.Dir, raftDir, fmt.Sprintf("group-%d.db", group))); errors.Is(err, fs.ErrNotExist) {
			return r, nil
		}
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
		_, err = fmt.Sscanf(string(owner), s.identity.NodeID+"/%d", &r.Gen)
	} else if err.Error() == raftlog.ErrKeyNotFound.Error() { // the library defines only the text
		err = nil
	}
	return r, err
}

// begin checks that a plan was made for the directory as it is, and marks the directory.
func (s survivor) begin(ctx context.Context, p *recovery.Plan) error {
	if s.identity.Recovering == p.Code {
		return nil
	}
	if err := s.identity.checkRecovered(); err != nil {
		return err
	}
	now, err := s.report(ctx)
	if err != nil {
		return err
	}
	if planned, _ := p.Report(now.Node); !reflect.DeepEqual(planned, now) {
		return fmt.Errorf("the plan has no current report of %s: keep all survivors stopped, and make their reports again", s.cfg.Dir)
	}
	text, err := json.Marshal(now)
	if err == nil {
		err = replaceFile(s.filesystem(), s.cfg.Dir, reportFile, text)
	}
	if err != nil {
		return fmt.Errorf("store the report: %w", err)
	}
	s.identity.Recovering, s.identity.Level = p.Code, fsm.Level // older programs would not notice the recovery
	return s.identity.save(s.filesystem(), s.cfg.Dir)
}

// checkRecovered returns an error if a recovery has begun but not ended.
func (id *identity) checkRecovered() error {
	if id.Recovering == "" {
		return nil
	}
	return fmt.Errorf("the recovery of this data directory was interrupted: repeat holdfast cluster recover with the same reports and --confirm %s", id.Recovering)
}

func (s survivor) recoverGroup(ctx context.Context, p *recovery.Plan, g *recovery.Group) (err error) {
	chosen := g.Node == s.identity.NodeID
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
		types = append([]fsm.Type{catalog.OfflineType()}, s.cfg.CatalogTypes...)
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

// removeCancelled deletes the empty children of cancelled splits, because their numbers will be used again.
func (s survivor) removeCancelled(p *recovery.Plan) error {
	own, _ := p.Report(s.identity.NodeID)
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
	current, err := log.GetUint64([]byte("CurrentTerm"))
	if err = errors.Join(firstErr, lastErr, err); err == nil && last > 0 {
		err = log.DeleteRange(first, last)
	}
	if err != nil {
		return err
	}
	return log.SetUint64([]byte("CurrentTerm"), max(term, current+1))
}
