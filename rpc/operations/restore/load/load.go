// Package load restores a backup into a running cluster. It sends each row to the shard that has its slot there.
package load

import (
	"context"
	"strings"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/restore"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/backup"
)

const (
	// patience is how long a step is repeated while the cluster is unavailable.
	patience    = time.Minute
	retryPause  = 250 * time.Millisecond
	callTimeout = 15 * time.Second
	// parallel limits the requests under way.
	parallel = 8
)

// UnfinishedError wraps errors after which data types may still be fenced.
type UnfinishedError struct{ error }

func (e *UnfinishedError) Error() string {
	text := status.Convert(e.error).Message()
	if strings.Contains(text, "has taken over") { // a new attempt or an abort would in turn end the other restore
		return text + ": see holdfast backup status, and wait for it"
	}
	return text + "; the restore is unfinished: run it again, or undo it with holdfast backup abort"
}

func (e *UnfinishedError) Unwrap() error { return e.error }

// Options configures Run.
type Options struct {
	// Types are the names of the data types to restore. The default is all that the cluster of the backup had.
	Types []string
	// AcceptDamaged restores rows although they do not agree; see CheckRows.
	AcceptDamaged bool
	// Progress is called after each row with the bytes of the backup that the step, "verify" or "restore", has read. It may
	// be nil.
	Progress func(step string, done, total int64)
}

// Result describes a finished restore.
type Result struct {
	Backup string `json:"backup"`
	Types  []Size `json:"types"`
	// DeliveriesHeld is true if webhooks, logout notices and notifications wait for ResumeDeliveries.
	DeliveriesHeld bool `json:"deliveriesHeld"`
}

// Size is what a backup has of a data type, including its entries in the expiry index.
type Size struct {
	Type  string `json:"type"`
	Rows  int64  `json:"rows"`
	Bytes int64  `json:"bytes"`
}

// Run verifies a backup and then restores it. After an error, it can be called again.
func Run(ctx context.Context, conn grpc.ClientConnInterface, b *backup.Backup, o Options) (Result, error) {
	src := &source{Backup: b, Options: o}
	if err := src.verify(ctx); err != nil {
		return Result{}, err
	}
	if !o.AcceptDamaged {
		if err := CheckRows(ctx, b, src.types...); err != nil {
			return Result{}, err
		}
	}
	api := pb.NewRestoreClient(conn)
	attempt, err := insist(ctx, api.BeginRestore, &src.begin)
	if temporary(err) || status.Code(err) == codes.Canceled { // some groups may have begun
		return Result{}, &UnfinishedError{err}
	}
	if err != nil {
		return Result{}, err
	}
	state, err := complete(ctx, api, attempt, src)
	if err != nil {
		return Result{}, &UnfinishedError{err}
	}
	r := Result{Backup: b.ID, DeliveriesHeld: state.DeliveriesHeld}
	for _, t := range all.Types.Parts().With(src.types) {
		r.Types = append(r.Types, Size{t.Name, src.sizes[t.ID].Rows, src.sizes[t.ID].Bytes})
	}
	return r, nil
}

// Abort undoes an unfinished restore. API keys and audit records that it has loaded stay.
func Abort(ctx context.Context, conn grpc.ClientConnInterface) (*pb.RestoreStatus, error) {
	api := pb.NewRestoreClient(conn)
	attempt, err := insist(ctx, api.BeginRestore, &pb.BeginRestoreRequest{})
	if err != nil {
		return nil, err
	}
	return complete(ctx, api, attempt, &source{Backup: new(backup.Backup)})
}

// ResumeDeliveries lets a restored cluster call flag webhooks and send logout notices and notifications.
func ResumeDeliveries(ctx context.Context, conn grpc.ClientConnInterface) error {
	_, err := insist(ctx, pb.NewRestoreClient(conn).ResumeDeliveries, &pb.ResumeDeliveriesRequest{})
	return err
}

// complete takes an attempt to its end.
func complete(ctx context.Context, api pb.RestoreClient, attempt *pb.RestoreAttempt, src *source) (*pb.RestoreStatus, error) {
	if attempt.Finished {
		return insist(ctx, api.GetRestore, &pb.GetRestoreRequest{})
	}
	if err := clearAll(ctx, api, attempt); err != nil {
		return nil, err
	}
	if err := sendAll(ctx, api, attempt, src); err != nil {
		return nil, err
	}
	return insist(ctx, api.FinishRestore, &pb.FinishRestoreRequest{Attempt: attempt.Attempt, HoldDeliveries: src.delivers})
}

func clearAll(ctx context.Context, api pb.RestoreClient, attempt *pb.RestoreAttempt) error {
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallel)
	for _, group := range append([]*pb.RestoreShard{{Id: serve.CatalogGroup}}, attempt.Shards...) {
		g.Go(func() error {
			for {
				r, err := insist(ctx, api.ClearGroup, &pb.ClearGroupRequest{Attempt: attempt.Attempt, Group: group.Id})
				if err != nil || r.Done {
					return err
				}
			}
		})
	}
	return g.Wait()
}

// insist repeats a call while its failure may be temporary.
func insist[Q, R any](ctx context.Context, call func(context.Context, Q, ...grpc.CallOption) (R, error), q Q) (R, error) {
	for start := time.Now(); ; {
		once, cancel := context.WithTimeout(ctx, callTimeout)
		r, err := call(once, q)
		cancel()
		if !temporary(err) || time.Since(start) > patience || sleep.For(ctx, retryPause) != nil {
			return r, err
		}
	}
}

func temporary(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.DeadlineExceeded || code == codes.ResourceExhausted
}

// ownerOf is like fsm.OwnerOf, but attributes the records of the catalog to their data types.
func (s *source) ownerOf(stored []byte) (typeID uint8, key []byte, expiry bool) {
	if typeID, key, expiry = fsm.OwnerOf(stored); typeID == catalog.TypeID {
		typeID = s.owners.RestoredWith(key)
	}
	return typeID, key, expiry
}
