// Package restore serves holdfast.restore.v1.Restore. Package load is the client.
//
// A restore attempt has four steps: BeginRestore fences the chosen data types (makes them unavailable to clients) in every Raft group,
// ClearGroup deletes the rows of earlier attempts, LoadRows writes the backup's rows, and FinishRestore commits. The catalog begins and
// commits before the shards do, so its state determines whether an interrupted restore must start over or only needs to finish.
package restore

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

const (
	// maxSkew is the longest that a restore waits for the cluster's time to reach the time of the backup.
	maxSkew        = 3 * time.Second
	catchUpTimeout = 4 * time.Second
	maxConcurrency = 32
)

// Type declares the service.
var Type = serve.Type{
	Area:     access.Everything,
	Services: []protoreflect.FullName{"holdfast.restore.v1.Restore"},
	Open: func(env serve.Env) (*serve.Service, error) {
		s := &service{env, blobs.NewBuckets(blobs.OptionsOf(env).Bucket, env.Dial)}
		env.OnClose(s.buckets.Close)

		return &serve.Service{Ops: []serve.Op{
			serve.Handled("CheckObjects", 0, serve.Admin, serve.Traffic, s.checkObjects),
			serve.Handled("BeginRestore", 0, serve.Admin, serve.ConfigChange, s.begin),
			serve.Handled("ClearGroup", 0, serve.Admin, serve.Traffic, s.clear),
			serve.Handled("LoadRows", 0, serve.Admin, serve.Traffic, s.load),
			serve.Handled("FinishRestore", 0, serve.Admin, serve.ConfigChange, s.finish),
			serve.Handled("ResumeDeliveries", 0, serve.Admin, serve.ConfigChange, s.resume),
			serve.Handled("GetRestore", 0, serve.Admin, serve.Traffic, s.get),
			serve.Handled("TakeOverObjects", 0, serve.Admin, serve.ConfigChange, s.takeOver),
		}}, nil
	},
}

type service struct {
	serve.Env
	buckets *blobs.Buckets
}

// runInGroup runs a restore operation on a group's state machine and returns the group's restore state. For the catalog, a command returns
// only after all live nodes have applied it.
func (s *service) runInGroup(ctx context.Context, group uint32, op uint8, args fsm.Restore) (state fsm.Restore, err error) {
	call := fsm.Call{Op: op, Body: args.Append(nil)}
	var body []byte
	if group == serve.CatalogGroup && op != fsm.OpInspect {
		body, err = s.Node.Catalog(ctx, call)
	} else {
		body, err = serve.Execute(ctx, s.Node, group, call)
	}

	if err == nil {
		err = state.Decode(body)
	}
	return state, err
}

// inShards runs an operation in all shards. No shard can split once the catalog has begun the restore.
func (s *service) inShards(ctx context.Context, op uint8, args fsm.Restore) ([]fsm.Restore, error) {
	if err := s.awaitTopology(ctx, lacksShards); err != nil {
		return nil, err
	}

	// A failure in one shard does not cancel the others.
	return calls.Map(ctx, maxConcurrency, s.Node.Topology().Shards, func(_ context.Context, shard catalog.Shard) (fsm.Restore, error) {
		return s.runInGroup(ctx, shard.ID, op, args)
	})
}

// checkBackup returns an error if this cluster cannot use the backup.
func (s *service) checkBackup(ctx context.Context, req *pb.BeginRestoreRequest) error {
	if level := s.Node.Topology().Level(); int64(req.Level) > int64(level) {
		return serve.Invalidf("the backup has feature level %d and the cluster has %d: upgrade all nodes first", req.Level, level)
	}
	if req.BackupId != "" && req.ClientLevel < fsm.IsolationLevel && serve.AllHaveLevel(s.Node, fsm.IsolationLevel) {
		return serve.Invalidf("this command line is too old to give the restored cluster its own keys and objects: use the version of the nodes")
	}

	for _, key := range req.Keys {
		if !s.Cipher.HasKey(key.Id) {
			return serve.Invalidf("the backup has %.64s, encrypted with a key that this cluster lacks (id %d): start all nodes with "+
				"the --session-keys of the old cluster, restore the other types with --type, or pass --accept-missing", key.UsedBy, key.Id)
		}
	}

	for _, sample := range req.Samples {
		if _, err := s.Cipher.Decrypt(sample.Sealed, sample.Place); err != nil {
			return serve.Invalidf("sessions in the backup are encrypted with a key that this cluster lacks: " +
				"start all nodes with the session keys of the old cluster, or restore the other types with --type")
		}
	}

	ahead := time.UnixMilli(req.TimeMs).Sub(time.UnixMilli(int64(s.Node.Now(serve.CatalogGroup))))
	if ahead > maxSkew {
		return serve.Errorf(serve.Conflict, "the backup is %v ahead of this cluster's time: correct the clocks, or wait. "+
			"If the old cluster's time was wrong, run holdfast cluster reset-time there and make a new backup", ahead.Round(time.Second))
	}

	if err := serve.CheckText("backup_id", req.BackupId); err != nil || ahead <= 0 {
		return err
	}
	return sleep.For(ctx, ahead)
}

func (s *service) names(types []uint8) []string {
	return s.Types.BackupParts().FilterByID(types).Names()
}

func (s *service) joinNames(types []uint8) string { return strings.Join(s.names(types), ", ") }

// begin implements BeginRestore. A request without types starts an attempt that aborts an unfinished restore.
func (s *service) begin(ctx context.Context, req *pb.BeginRestoreRequest) (*pb.RestoreAttempt, error) {
	types, err := s.Types.BackupParts().IDs(req.Types)
	if err != nil {
		return nil, serve.Invalidf("%v", err)
	}

	if err := s.checkBackup(ctx, req); err != nil {
		return nil, err
	}

	next := fsm.Restore{Backup: req.BackupId, Types: types, Base: req.Index}
	last, err := s.runInGroup(ctx, serve.CatalogGroup, fsm.OpInspect, next)
	if err != nil {
		return nil, err
	}

	// The previous attempt was interrupted after the catalog's commit, so it must be rolled forward first.
	if last.Phase == fsm.Committed {
		// The per-type state need not be sent again: the catalog stored it when it committed.
		if _, err := s.finish(ctx, &pb.FinishRestoreRequest{Attempt: last.Attempt}); err != nil {
			return nil, err
		}
		if last.Backup == req.BackupId && (req.BackupId == "" || slices.Equal(last.Types, types)) {
			return &pb.RestoreAttempt{Attempt: last.Attempt, Finished: true}, nil
		}
		last.Phase = fsm.Idle
	}

	states, err := s.inShards(ctx, fsm.OpInspect, next)
	if err != nil {
		return nil, err
	}

	// Check the shards too: disaster recovery can roll a shard back into a restore that the catalog has already finished.
	unfinished := func(resp fsm.Restore) bool { return resp.Phase != fsm.Idle }
	switch {
	case len(types) == 0 && !unfinished(last) && !slices.ContainsFunc(states, unfinished):
		return nil, serve.Errorf(serve.NotFound, "there is nothing to undo: the last restore, if any, has finished")
	case len(types) > 0 && unfinished(last) && !slices.Equal(last.Types, types):
		return nil, serve.Errorf(serve.Conflict, "a restore of %s is unfinished: run it again, or undo it with holdfast backup abort", s.joinNames(last.Types))
	}

	if err := s.ensureEmpty(ctx, next, last.Occupied, occupiedIn(states)); err != nil {
		return nil, err
	}

	// The attempt number is a fencing token, so it must exceed every number that any group has seen.
	for _, state := range append(states, last) {
		next.Attempt = max(next.Attempt, state.Attempt+1)
	}

	inCatalog := s.perType(next, &last)
	if _, err := s.runInGroup(ctx, serve.CatalogGroup, fsm.OpBeginRestore, inCatalog); err != nil {
		return nil, err
	}

	if _, err := s.inShards(ctx, fsm.OpBeginRestore, next); err != nil {
		return nil, err
	}

	resp := &pb.RestoreAttempt{Attempt: next.Attempt}
	if inCatalog.PerType {
		resp.Level = uint32(max(s.Node.Topology().Level(), fsm.IsolationLevel))
	}

	for _, shard := range s.Node.Topology().Shards {
		resp.Shards = append(resp.Shards, &pb.RestoreShard{Id: shard.ID, FirstSlot: uint32(shard.First), LastSlot: uint32(shard.Last)})
	}

	slices.SortFunc(resp.Shards, func(a, b *pb.RestoreShard) int { return int(a.FirstSlot) - int(b.FirstSlot) })
	return resp, nil
}

// checkGroup returns an error if the group does not exist. It refreshes a stale topology before it rejects a shard.
func (s *service) checkGroup(ctx context.Context, group uint32) error {
	if group == serve.CatalogGroup || s.Node.Topology().HasShard(group) {
		return nil
	}
	if err := s.awaitTopology(ctx, lacksShards); err != nil {
		return err
	}
	if !s.Node.Topology().HasShard(group) {
		return serve.Invalidf("no shard %d", group)
	}
	return nil
}

func (s *service) clear(ctx context.Context, req *pb.ClearGroupRequest) (*pb.ClearGroupResponse, error) {
	if err := s.checkGroup(ctx, req.Group); err != nil {
		return nil, err
	}
	state, err := s.runInGroup(ctx, req.Group, fsm.OpClear, fsm.Restore{Attempt: req.Attempt})
	return &pb.ClearGroupResponse{Done: state.Phase == fsm.Loading}, err
}

func (s *service) load(ctx context.Context, req *pb.LoadRowsRequest) (*pb.LoadRowsResponse, error) {
	if err := s.checkGroup(ctx, req.Group); err != nil {
		return nil, err
	}
	if len(req.Rows) > fsm.MaxLoad || req.SourceSlot > math.MaxUint16 {
		return nil, serve.Invalidf("rows may have %d bytes, and the last slot is %d", fsm.MaxLoad, math.MaxUint16)
	}

	heirShard, err := serve.ShardAt(s.Node, uint16(req.SourceSlot))
	if err != nil {
		return nil, err
	}

	l := fsm.Load{Attempt: req.Attempt, Number: req.Number, More: req.More, Rows: req.Rows, From: fsm.Origin{First: uint16(req.SourceSlot), OwnsFirstSlot: heirShard == req.Group}}
	_, err = serve.Execute(ctx, s.Node, req.Group, l.Call())
	return &pb.LoadRowsResponse{}, err
}

func (s *service) finish(ctx context.Context, req *pb.FinishRestoreRequest) (*pb.RestoreStatus, error) {
	attempt := fsm.Restore{Attempt: req.Attempt}
	states, err := s.inShards(ctx, fsm.OpInspect, attempt)
	if err != nil {
		return nil, err
	}

	// The catalog's commit is irreversible, so first verify that every shard is ready.
	for i := range states {
		if err := states[i].CheckAttempt(req.Attempt, fsm.Loading, fsm.Idle); err != nil {
			return nil, err
		}
	}

	// Until this node sees the restored catalog.Cluster record, it rejects the old cluster's session tokens. The wait is best
	// effort: a timeout does not fail the restore.
	_ = s.awaitTopology(ctx, func(own, latest *catalog.Topology) bool { return own.Cluster.Epoch < latest.Cluster.Epoch })
	commit, err := s.commitCommand(req)
	if err != nil {
		return nil, err
	}

	if _, err := s.runInGroup(ctx, serve.CatalogGroup, fsm.OpCommitRestore, commit); err != nil {
		return nil, err
	}
	if _, err := s.inShards(ctx, fsm.OpCommitRestore, attempt); err != nil {
		return nil, err
	}
	return s.statusOf(s.runInGroup(ctx, serve.CatalogGroup, fsm.OpEndRestore, attempt))
}

// commitCommand returns the command that commits a restore in the catalog.
func (s *service) commitCommand(req *pb.FinishRestoreRequest) (fsm.Restore, error) {
	commit := fsm.Restore{Attempt: req.Attempt, Phase: fsm.Committed}
	if len(req.Types) == 0 {
		commit.Held = req.HoldDeliveries
		return commit, nil
	}
	if !serve.AllHaveLevel(s.Node, fsm.IsolationLevel) {
		return commit, fmt.Errorf("%w: the state of single restored types", fsm.ErrTooNew)
	}

	commit.PerType = true
	for _, t := range req.Types {
		ids, err := s.Types.BackupParts().IDs([]string{t.Type})
		if err != nil {
			return commit, serve.Invalidf("%v", err)
		}

		restored := fsm.RestoredType{ID: ids[0], Held: t.Held}
		for _, source := range t.Sources {
			if err := checkSource(source); err != nil {
				return commit, err
			}
			restored.Sources = append(restored.Sources, fsm.ObjectSource{Folder: source.Folder, Bucket: source.Bucket, Via: source.Via})
		}
		commit.Restored = append(commit.Restored, restored)
	}
	return commit, nil
}

// perType sets command.PerType if the cluster supports per-type restore state. If the stored state still has the older, cluster-wide
// form, perType also adds the equivalent per-type entries to the command, so that applying the command migrates the state.
func (s *service) perType(command fsm.Restore, state *fsm.Restore) fsm.Restore {
	command.PerType = state.PerType || serve.AllHaveLevel(s.Node, fsm.IsolationLevel)
	if state.PerType || !command.PerType {
		return command
	}

	for _, part := range s.Types.BackupParts() {
		if entry, restored := state.ForType(part.ID); restored {
			command.Restored = append(command.Restored, entry)
		}
	}
	return command
}

func lacksShards(own, latest *catalog.Topology) bool { return len(own.Shards) < len(latest.Shards) }

// awaitTopology waits until this node's topology has caught up with the catalog's, that is, until behind returns false.
func (s *service) awaitTopology(ctx context.Context, behind func(own, latest *catalog.Topology) bool) error {
	ctx, cancel := context.WithTimeout(ctx, catchUpTimeout)
	defer cancel()

	latest, err := serve.QueryCatalog[catalog.Topology](ctx, s.Node, catalog.Call(catalog.OpTopology, catalog.Empty{}))
	for err == nil && behind(s.Node.Topology(), &latest) {
		err = sleep.For(ctx, catchUpTimeout/100)
	}

	if err != nil {
		return serve.Errorf(serve.Unavailable, "this node could not read the current shard map: %v", err)
	}
	return nil
}

func (s *service) get(ctx context.Context, req *pb.GetRestoreRequest) (*pb.RestoreStatus, error) {
	state, err := s.runInGroup(ctx, serve.CatalogGroup, fsm.OpInspect, fsm.Restore{})
	status, err := s.statusOf(state, err)
	if err == nil && req.List {
		status.Held = s.heldWork(ctx, &state)
	}
	return status, err
}

func (s *service) statusOf(state fsm.Restore, err error) (*pb.RestoreStatus, error) {
	if err != nil {
		return nil, err
	}

	status := &pb.RestoreStatus{
		BackupId: state.Backup, Unfinished: state.Phase != fsm.Idle, FencedTypes: s.names(state.Types), Level: uint32(s.Node.Topology().Level()),
	}
	for _, t := range s.Types.DataTypes() {
		if entry, _ := state.ForType(t.ID()); entry.Held && s.delivers(&t) {
			status.HeldTypes = append(status.HeldTypes, string(t.Area))
		}
	}
	status.DeliveriesHeld = len(status.HeldTypes) > 0
	return status, nil
}
