package flags

import (
	"context"
	"crypto/rand"
	"fmt"
	"iter"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses. flags.proto describes their fields. Project and Env of a request are ignored: those of
// the Flags apply.
type (
	Item             = pb.Item
	Change           = pb.Change
	Difference       = pb.Difference
	FlagSet          = pb.FlagSet
	PutRequest       = pb.PutRequest
	DeleteRequest    = pb.DeleteRequest
	KillRequest      = pb.KillRequest
	RevertRequest    = pb.RevertRequest
	PromoteRequest   = pb.PromoteRequest
	ApplyRequest     = pb.ApplyRequest
	ListRequest      = pb.ListRequest
	ExportRequest    = pb.ExportRequest
	SetSplitRequest  = pb.SetSplitRequest
	Copies           = pb.ListCopiesResponse
	WriteResponse    = pb.WriteResponse
	ExportResponse   = pb.ExportResponse
	ListSetsResponse = pb.ListSetsResponse
)

// WithActor returns a context whose writes appear in the history under a name. The name must be printable ASCII.
func WithActor(ctx context.Context, name string) context.Context {
	return withHeader(ctx, "holdfast-actor", name)
}

// Put creates or replaces a flag. Like all writes, it takes effect exactly once and returns a revision for WaitFor.
// If q.Revision is set and the flag has another one, the error is an ErrConflict.
func (f *Flags) Put(ctx context.Context, q *PutRequest) (*Item, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.Put, q)
}

// Delete deletes a flag that no other flag needs.
func (f *Flags) Delete(ctx context.Context, q *DeleteRequest) (*WriteResponse, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.Delete, q)
}

// Kill makes a flag serve its off variant to all callers, or lifts such a kill.
func (f *Flags) Kill(ctx context.Context, q *KillRequest) (*Item, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.Kill, q)
}

// Revert writes an earlier definition of a flag again.
func (f *Flags) Revert(ctx context.Context, q *RevertRequest) (*Item, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.Revert, q)
}

// Promote copies a flag to another environment. The result has a revision of that environment.
func (f *Flags) Promote(ctx context.Context, q *PromoteRequest) (*WriteResponse, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.Promote, q)
}

// Apply writes the flags and segments of a document in flagd's format, all or none.
func (f *Flags) Apply(ctx context.Context, q *ApplyRequest) (*WriteResponse, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.Apply, q)
}

// SetSplit chooses the percentage split of all environments of the project.
func (f *Flags) SetSplit(ctx context.Context, q *SetSplitRequest) (*ListSetsResponse, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.SetSplit, q)
}

// PutSegment creates or replaces a segment.
func (f *Flags) PutSegment(ctx context.Context, q *PutRequest) (*Item, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.PutSegment, q)
}

// DeleteSegment deletes a segment that is not in use.
func (f *Flags) DeleteSegment(ctx context.Context, q *DeleteRequest) (*WriteResponse, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.DeleteSegment, q)
}

// RevertSegment writes an earlier definition of a segment again.
func (f *Flags) RevertSegment(ctx context.Context, q *RevertRequest) (*Item, error) {
	return call(ctx, f, conn.Idempotent, pb.FlagsClient.RevertSegment, q)
}

// Copies reports which revision of the set each node has, and has sent to its watchers.
func (f *Flags) Copies(ctx context.Context) (*Copies, error) {
	return call(ctx, f, conn.ReadOnly, pb.FlagsClient.ListCopies, &pb.ListCopiesRequest{})
}

// Export returns the set as a document for Apply or File.
func (f *Flags) Export(ctx context.Context, q *ExportRequest) (*ExportResponse, error) {
	return call(ctx, f, conn.ReadOnly, pb.FlagsClient.Export, q)
}

// Get asks the cluster for a flag. If there is none, the error is an ErrNotFound.
func (f *Flags) Get(ctx context.Context, key string) (*Item, error) {
	return call(ctx, f, conn.ReadOnly, pb.FlagsClient.Get, &pb.GetRequest{Key: key})
}

// List yields the flags that match q, by key. It ends after the first error.
func (f *Flags) List(ctx context.Context, q *ListRequest) iter.Seq2[*Item, error] {
	return f.list(ctx, pb.FlagsClient.List, q)
}

// History yields the changes of a flag, newest first. It ends after the first error.
func (f *Flags) History(ctx context.Context, key string) iter.Seq2[*Change, error] {
	return f.history(ctx, pb.FlagsClient.History, key)
}

// GetSegment asks the cluster for a segment. If there is none, the error is an ErrNotFound.
func (f *Flags) GetSegment(ctx context.Context, key string) (*Item, error) {
	return call(ctx, f, conn.ReadOnly, pb.FlagsClient.GetSegment, &pb.GetRequest{Key: key})
}

// ListSegments yields the segments that match q, by key. It ends after the first error.
func (f *Flags) ListSegments(ctx context.Context, q *ListRequest) iter.Seq2[*Item, error] {
	return f.list(ctx, pb.FlagsClient.ListSegments, q)
}

// SegmentHistory yields the changes of a segment, newest first. It ends after the first error.
func (f *Flags) SegmentHistory(ctx context.Context, key string) iter.Seq2[*Change, error] {
	return f.history(ctx, pb.FlagsClient.SegmentHistory, key)
}

// Environments yields the flag sets of the project. It ends after the first error.
func (f *Flags) Environments(ctx context.Context) iter.Seq2[*FlagSet, error] {
	return conn.Pages("", func(token string) ([]*FlagSet, string, error) {
		r, err := call(ctx, f, conn.ReadOnly, pb.FlagsClient.ListSets, &pb.ListSetsRequest{PageToken: token})
		return r.GetSets(), r.GetNextPageToken(), err
	})
}

func (f *Flags) list(ctx context.Context, m method[*ListRequest, *pb.ListResponse], q *ListRequest) iter.Seq2[*Item, error] {
	return conn.Pages(q.GetPageToken(), func(token string) ([]*Item, string, error) {
		page := addressed(f, q)
		page.PageToken = token
		r, err := call(ctx, f, conn.ReadOnly, m, page)
		return r.GetItems(), r.GetNextPageToken(), err
	})
}

func (f *Flags) history(ctx context.Context, m method[*pb.HistoryRequest, *pb.HistoryResponse], key string) iter.Seq2[*Change, error] {
	return conn.Pages("", func(token string) ([]*Change, string, error) {
		r, err := call(ctx, f, conn.ReadOnly, m, &pb.HistoryRequest{Key: key, PageToken: token})
		return r.GetChanges(), r.GetNextPageToken(), err
	})
}

type method[Q, R any] func(pb.FlagsClient, context.Context, Q, ...grpc.CallOption) (R, error)

// call invokes a method of the service Flags. All attempts of a write have the same idempotency key.
func call[Q proto.Message, R any](ctx context.Context, f *Flags, effect conn.Effect, m method[Q, R], q Q) (R, error) {
	if effect != conn.ReadOnly {
		ctx = withHeader(ctx, "idempotency-key", rand.Text())
	}
	return invoke(ctx, f, effect, func(ctx context.Context, q Q, _ ...grpc.CallOption) (R, error) {
		return conn.Hedge(ctx, f.c, func(ctx context.Context) (R, error) { return m(pb.NewFlagsClient(f.c), ctx, q) })
	}, q)
}

// invoke calls a method with the retries and errors of the SDK.
func invoke[Q proto.Message, R any](ctx context.Context, f *Flags, effect conn.Effect, m func(context.Context, Q, ...grpc.CallOption) (R, error), q Q) (r R, err error) {
	if f.c == nil {
		return r, fmt.Errorf("%w: a test double has no cluster; use package holdfasttest", conn.ErrUnavailable)
	}
	q = addressed(f, q)
	err = f.c.Unary(ctx, effect, func(ctx context.Context) (err error) {
		r, err = m(ctx, q)
		return err
	})
	return r, err
}

// addressed returns a copy of a request, which may be nil, with the project and environment of f.
func addressed[Q proto.Message](f *Flags, q Q) Q {
	m := q.ProtoReflect().New()
	proto.Merge(m.Interface(), q)
	for name, value := range map[protoreflect.Name]string{"project": f.project, "env": f.env} {
		if field := m.Descriptor().Fields().ByName(name); field != nil {
			m.Set(field, protoreflect.ValueOfString(value))
		}
	}
	return m.Interface().(Q)
}

func withHeader(ctx context.Context, name, value string) context.Context {
	md, ok := metadata.FromOutgoingContext(ctx)
	if !ok {
		md = metadata.MD{}
	}
	md.Set(name, value)
	return metadata.NewOutgoingContext(ctx, md)
}
