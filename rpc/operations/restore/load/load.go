// Package load is the client that restores a backup into a running cluster. It first verifies the backup without changing the
// cluster: it scans the rows, loads them in a local dry run, and checks that the objects they refer to exist. It then sends each row
// to the shard that owns the row's slot in the target cluster, which may have a different number of shards.
package load

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/backup"
)

const (
	// retryTimeout is how long a step is retried while the cluster is unavailable.
	retryTimeout  = time.Minute
	retryInterval = 250 * time.Millisecond
	callTimeout   = 15 * time.Second
	// maxInFlight is the maximum number of requests in flight.
	maxInFlight = 8
)

// InterruptedError wraps an error that interrupted a restore. The data types being restored may still be fenced, that is, unavailable
// to clients.
type InterruptedError struct{ error }

func (e *InterruptedError) Error() string {
	text := status.Convert(e.error).Message()
	if strings.Contains(text, "has taken over") { // retrying or aborting would cancel the restore that took over
		return text + ": see holdfast backup status, and wait for it"
	}
	return text + "; the restore is unfinished: run it again, or undo it with holdfast backup abort"
}

func (e *InterruptedError) Unwrap() error { return e.error }

// StepObjects is the step in which objects are checked.
const StepObjects = "check objects"

// Options configures Run.
type Options struct {
	// Types are the names of the data types to restore. The default is every type that the source cluster had.
	Types []string
	// Bucket is an additional bucket, in the format of --bucket. Objects that are missing from the target cluster's bucket are
	// looked up there, and then in the bucket recorded in the backup.
	Bucket string
	// AcceptDamaged restores rows even if they are inconsistent; see ErrInconsistent.
	AcceptDamaged bool
	// AcceptMissing skips checking that objects exist in the bucket and that the keys to decrypt objects and secrets are available.
	AcceptMissing bool
	// Progress, if not nil, reports the progress of a step. done and total count bytes of the backup, except in StepObjects, where
	// they count objects.
	Progress func(step string, done, total int64)
}

// Result describes a finished restore.
type Result struct {
	Backup string `json:"backup"`
	Types  []Size `json:"types"`
	// DeliveriesHeld is true if the outbound deliveries of any data type are paused until ResumeDeliveries.
	DeliveriesHeld bool `json:"deliveriesHeld"`
	// Objects is the number of bucket objects that the restored cluster has inherited from the source cluster.
	Objects int64 `json:"objects"`
	// OlderCluster is true if the cluster is below fsm.IsolationLevel, and so still signs with the keys of the source cluster.
	OlderCluster bool `json:"olderCluster,omitempty"`
}

// Size is the amount of data that a backup holds for a data type, including its entries in the expiry index.
type Size struct {
	Type  string `json:"type"`
	Rows  int64  `json:"rows"`
	Bytes int64  `json:"bytes"`
}

// Run verifies a backup and then restores it. After an error, it can be called again.
func Run(ctx context.Context, conn grpc.ClientConnInterface, b *backup.Backup, o Options) (Result, error) {
	src := &source{Backup: b, Options: o}
	api := pb.NewRestoreClient(conn)
	if err := src.prepare(ctx, api); err != nil {
		return Result{}, err
	}

	attempt, err := withRetry(ctx, api.BeginRestore, &src.begin)
	if isTransient(err) || status.Code(err) == codes.Canceled { // some groups may have begun
		return Result{}, &InterruptedError{err}
	}
	if err != nil {
		return Result{}, err
	}
	state, err := complete(ctx, api, attempt, src)
	if err != nil {
		return Result{}, &InterruptedError{err}
	}

	result := Result{Backup: b.ID, DeliveriesHeld: state.DeliveriesHeld, Objects: src.objects.needed(), OlderCluster: state.Level < fsm.IsolationLevel}
	for _, t := range all.Types.BackupParts().FilterByID(src.types) {
		result.Types = append(result.Types, Size{t.Name, src.sizes[t.ID].Rows, src.sizes[t.ID].Bytes})
	}
	return result, nil
}

// prepare runs all checks that change nothing in the cluster.
func (s *source) prepare(ctx context.Context, api pb.RestoreClient) error {
	if err := s.scan(ctx); err != nil {
		return err
	}
	cluster, err := withRetry(ctx, api.GetRestore, &pb.GetRestoreRequest{})
	if err != nil {
		return err
	}

	level := min(max(int(cluster.Level), s.Level, fsm.MinLevel), fsm.Level)
	if err := s.check(ctx, level); err != nil {
		// Distinguish a damaged backup from a cluster that is too old for it.
		if level < fsm.Level && s.check(ctx, fsm.Level) == nil {
			return fmt.Errorf("the backup is intact, but has rows that a cluster of feature level %d rejects: "+
				"upgrade all nodes, and run holdfast cluster finalize if the upgrade is held", level)
		}
		return err
	}

	if s.AcceptMissing {
		s.begin.Keys = nil
	}
	if cluster.Level == 0 { // the node is too old to check objects
		return nil
	}

	// The node checks the objects, because it is the node's credentials and keys that must be able to read them.
	check := func(ctx context.Context, dir blobs.Dir, objects []*pb.StoredObject) ([]string, error) {
		req := &pb.CheckObjectsRequest{Type: dir.Type, Source: &pb.ObjectSource{Folder: dir.Folder, Bucket: dir.Bucket}, Objects: objects}
		resp, err := withRetry(ctx, api.CheckObjects, req)
		if err != nil {
			return nil, errors.New(status.Convert(err).Message())
		}
		return resp.Missing, nil
	}
	s.locate(ctx, check)
	if s.AcceptMissing {
		return nil
	}
	return s.checkObjects(ctx, check)
}

// finishRequest returns the request that ends an attempt.
func (s *source) finishRequest(attempt *pb.RestoreAttempt) *pb.FinishRestoreRequest {
	req := &pb.FinishRestoreRequest{Attempt: attempt.Attempt}

	// An older cluster has a single flag that pauses the deliveries of all types. That flag also prevents it from deleting the source
	// cluster's objects.
	if attempt.Level < fsm.IsolationLevel {
		req.HoldDeliveries = slices.Contains(s.delivers[:], true) || len(s.objects.folders) > 0
		return req
	}

	for _, part := range all.Types.BackupParts().FilterByID(s.types) {
		restored := &pb.RestoredType{Type: part.Name, Held: s.delivers[part.ID]}
		for _, f := range s.objects.folders {
			if f.typeID != part.ID {
				continue
			}

			source := &pb.ObjectSource{Folder: f.dir.Folder, Bucket: f.dir.Bucket}
			if _, wasInherited := s.inherited(f); wasInherited {
				source.Via = clusterid.Parse(s.ClusterID).Origin
			}
			restored.Sources = append(restored.Sources, source)
		}
		req.Types = append(req.Types, restored)
	}
	return req
}

// Abort undoes an unfinished restore. API keys and audit records that the restore has already loaded are kept.
func Abort(ctx context.Context, conn grpc.ClientConnInterface) (*pb.RestoreStatus, error) {
	api := pb.NewRestoreClient(conn)
	attempt, err := withRetry(ctx, api.BeginRestore, &pb.BeginRestoreRequest{})
	if err != nil {
		return nil, err
	}
	return complete(ctx, api, attempt, &source{Backup: new(backup.Backup)})
}

// Status returns the state of the cluster's last restore.
func Status(ctx context.Context, conn grpc.ClientConnInterface) (*pb.RestoreStatus, error) {
	return withRetry(ctx, pb.NewRestoreClient(conn).GetRestore, &pb.GetRestoreRequest{})
}

// ResumeDeliveries resumes the outbound deliveries, such as webhooks, of restored data types. req may be nil to resume all of them and
// drop nothing.
func ResumeDeliveries(ctx context.Context, conn grpc.ClientConnInterface, req *pb.ResumeDeliveriesRequest) error {
	_, err := withRetry(ctx, pb.NewRestoreClient(conn).ResumeDeliveries, cmp.Or(req, &pb.ResumeDeliveriesRequest{}))
	return err
}

// complete runs the remaining steps of an attempt.
func complete(ctx context.Context, api pb.RestoreClient, attempt *pb.RestoreAttempt, src *source) (*pb.RestoreStatus, error) {
	if attempt.Finished {
		return withRetry(ctx, api.GetRestore, &pb.GetRestoreRequest{})
	}
	if err := clearAll(ctx, api, attempt); err != nil {
		return nil, err
	}

	src.startPass("restore")
	if err := sendAll(ctx, api, attempt, src); err != nil {
		return nil, err
	}
	return withRetry(ctx, api.FinishRestore, src.finishRequest(attempt))
}

// clearAll deletes the rows of earlier attempts from every group. Each call deletes one batch, so it repeats until done.
func clearAll(ctx context.Context, api pb.RestoreClient, attempt *pb.RestoreAttempt) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(maxInFlight)

	for _, group := range append([]*pb.RestoreShard{{Id: serve.CatalogGroup}}, attempt.Shards...) {
		g.Go(func() error {
			for {
				resp, err := withRetry(ctx, api.ClearGroup, &pb.ClearGroupRequest{Attempt: attempt.Attempt, Group: group.Id})
				if err != nil || resp.Done {
					return err
				}
			}
		})
	}
	return g.Wait()
}

// withRetry retries a call while it fails with a transient error.
func withRetry[Q, R any](ctx context.Context, call func(context.Context, Q, ...grpc.CallOption) (R, error), req Q) (R, error) {
	for start := time.Now(); ; {
		callCtx, cancel := context.WithTimeout(ctx, callTimeout)
		resp, err := call(callCtx, req)
		cancel()
		if !isTransient(err) || time.Since(start) > retryTimeout || sleep.For(ctx, retryInterval) != nil {
			return resp, err
		}
	}
}

// isTransient reports whether a gRPC error is transient and worth retrying.
func isTransient(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.ResourceExhausted
}

// ownerOf returns the data type that a stored key is restored with. Unlike fsm.OwnerOf, it attributes a catalog record to the data
// type that the record belongs to.
func (s *source) ownerOf(stored []byte) (typeID uint8, key []byte, expiry bool) {
	if typeID, key, expiry = fsm.OwnerOf(stored); typeID == catalog.TypeID {
		typeID = s.owners.RestoredWith(key)
	}
	return typeID, key, expiry
}
