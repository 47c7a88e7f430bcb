package flags

import (
	"cmp"
	"context"
	"iter"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses. flags.proto describes their fields. The methods overwrite a request's Project and Env
// with those of the flag set.
type (
	Item             = pb.Item
	Change           = pb.Change
	Difference       = pb.Difference
	FlagSet          = pb.FlagSet
	PutRequest       = pb.PutRequest
	DeleteRequest    = pb.DeleteRequest
	DeleteSetRequest = pb.DeleteSetRequest
	SwitchRequest    = pb.SwitchRequest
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

// WithActor returns a context that attributes writes to the given name in the change history. The name must be printable ASCII.
func WithActor(ctx context.Context, name string) context.Context {
	return conn.WithHeader(ctx, "holdfast-actor", name)
}

// Put creates or replaces a flag. Like all writes, it takes effect exactly once and returns a revision for WaitFor.
// If req.Revision is set and differs from the flag's revision, Put returns ErrConflict.
func (f *Flags) Put(ctx context.Context, req *PutRequest) (*Item, error) {
	return f.api().Put(ctx, withScope(f, req))
}

// Delete deletes a flag that is not a prerequisite of another flag. Deleting a killed flag requires req.Lift.
func (f *Flags) Delete(ctx context.Context, req *DeleteRequest) (*WriteResponse, error) {
	return f.api().Delete(ctx, withScope(f, req))
}

// Kill is the kill switch: it makes a flag serve its off variant to all clients. If req.Lift is set, it turns the kill switch off again.
func (f *Flags) Kill(ctx context.Context, req *KillRequest) (*Item, error) {
	return f.api().Kill(ctx, withScope(f, req))
}

// On makes a boolean flag without targeting serve true.
func (f *Flags) On(ctx context.Context, req *SwitchRequest) (*Item, error) {
	return f.api().On(ctx, withScope(f, req))
}

// Off makes a boolean flag without targeting serve false. For other flags, use Kill.
func (f *Flags) Off(ctx context.Context, req *SwitchRequest) (*Item, error) {
	return f.api().Off(ctx, withScope(f, req))
}

// DeleteSet deletes all flags and segments of the set.
func (f *Flags) DeleteSet(ctx context.Context, req *DeleteSetRequest) (*WriteResponse, error) {
	req = withScope(f, req)
	req.Env = cmp.Or(req.Env, "default")
	return f.api().DeleteSet(ctx, req)
}

// SetHistory yields the changes of all flags and segments of the set, newest first. It stops after the first error.
func (f *Flags) SetHistory(ctx context.Context) iter.Seq2[*Change, error] {
	return conn.Pages("", func(token string) ([]*Change, string, error) {
		resp, err := f.api().SetHistory(ctx, withScope(f, &pb.SetHistoryRequest{PageToken: token}))
		return resp.GetChanges(), resp.GetNextPageToken(), err
	})
}

// Revert restores an earlier definition of a flag as a new revision.
func (f *Flags) Revert(ctx context.Context, req *RevertRequest) (*Item, error) {
	return f.api().Revert(ctx, withScope(f, req))
}

// Promote copies a flag to another environment. The returned revision belongs to the target environment.
func (f *Flags) Promote(ctx context.Context, req *PromoteRequest) (*WriteResponse, error) {
	return f.api().Promote(ctx, withScope(f, req))
}

// Apply atomically writes the flags and segments of a document in flagd's format.
func (f *Flags) Apply(ctx context.Context, req *ApplyRequest) (*WriteResponse, error) {
	return f.api().Apply(ctx, withScope(f, req))
}

// SetSplit selects the hashing algorithm for percentage splits in all environments of the project.
func (f *Flags) SetSplit(ctx context.Context, req *SetSplitRequest) (*ListSetsResponse, error) {
	return f.api().SetSplit(ctx, withScope(f, req))
}

// PutSegment creates or replaces a segment: a named audience that targeting rules can refer to.
func (f *Flags) PutSegment(ctx context.Context, req *PutRequest) (*Item, error) {
	return f.api().PutSegment(ctx, withScope(f, req))
}

// DeleteSegment deletes a segment that is not in use.
func (f *Flags) DeleteSegment(ctx context.Context, req *DeleteRequest) (*WriteResponse, error) {
	return f.api().DeleteSegment(ctx, withScope(f, req))
}

// RevertSegment restores an earlier definition of a segment as a new revision.
func (f *Flags) RevertSegment(ctx context.Context, req *RevertRequest) (*Item, error) {
	return f.api().RevertSegment(ctx, withScope(f, req))
}

// Copies reports for each node which revision of the flag set it has, and which revision it has sent to its watchers.
func (f *Flags) Copies(ctx context.Context) (*Copies, error) {
	return f.api().ListCopies(ctx, withScope(f, &pb.ListCopiesRequest{}))
}

// Export returns the set as a document for Apply or File.
func (f *Flags) Export(ctx context.Context, req *ExportRequest) (*ExportResponse, error) {
	return f.api().Export(ctx, withScope(f, req))
}

// Get asks the cluster for a flag. If there is none, the error is an ErrNotFound.
func (f *Flags) Get(ctx context.Context, key string) (*Item, error) {
	return f.api().Get(ctx, withScope(f, &pb.GetRequest{Key: key}))
}

// List yields the flags that match req, ordered by key. It stops after the first error.
func (f *Flags) List(ctx context.Context, req *ListRequest) iter.Seq2[*Item, error] {
	return f.list(ctx, f.api().List, req)
}

// History yields the changes of a flag, newest first. It stops after the first error.
func (f *Flags) History(ctx context.Context, key string) iter.Seq2[*Change, error] {
	return f.history(ctx, f.api().History, key)
}

// GetSegment asks the cluster for a segment. If there is none, the error is an ErrNotFound.
func (f *Flags) GetSegment(ctx context.Context, key string) (*Item, error) {
	return f.api().GetSegment(ctx, withScope(f, &pb.GetRequest{Key: key}))
}

// ListSegments yields the segments that match req, ordered by key. It stops after the first error.
func (f *Flags) ListSegments(ctx context.Context, req *ListRequest) iter.Seq2[*Item, error] {
	return f.list(ctx, f.api().ListSegments, req)
}

// SegmentHistory yields the changes of a segment, newest first. It stops after the first error.
func (f *Flags) SegmentHistory(ctx context.Context, key string) iter.Seq2[*Change, error] {
	return f.history(ctx, f.api().SegmentHistory, key)
}

// Environments yields the flag sets of the project. It stops after the first error.
func (f *Flags) Environments(ctx context.Context) iter.Seq2[*FlagSet, error] {
	return conn.Pages("", func(token string) ([]*FlagSet, string, error) {
		resp, err := f.api().ListSets(ctx, withScope(f, &pb.ListSetsRequest{PageToken: token}))
		return resp.GetSets(), resp.GetNextPageToken(), err
	})
}

func (f *Flags) list(ctx context.Context, m method[*ListRequest, *pb.ListResponse], req *ListRequest) iter.Seq2[*Item, error] {
	return conn.Pages(req.GetPageToken(), func(token string) ([]*Item, string, error) {
		page := withScope(f, req)
		page.PageToken = token
		resp, err := m(ctx, page)
		return resp.GetItems(), resp.GetNextPageToken(), err
	})
}

func (f *Flags) history(ctx context.Context, m method[*pb.HistoryRequest, *pb.HistoryResponse], key string) iter.Seq2[*Change, error] {
	return conn.Pages("", func(token string) ([]*Change, string, error) {
		resp, err := m(ctx, withScope(f, &pb.HistoryRequest{Key: key, PageToken: token}))
		return resp.GetChanges(), resp.GetNextPageToken(), err
	})
}

// method is a method of a generated client.
type method[Q, R any] = func(context.Context, Q, ...grpc.CallOption) (R, error)

func (f *Flags) api() pb.FlagsClient { return pb.NewFlagsClient(f.c.Retrying()) }

// withScope returns a copy of a request, which may be nil, with the project and environment of f.
func withScope[Q proto.Message](f *Flags, req Q) Q {
	m := req.ProtoReflect().New()
	proto.Merge(m.Interface(), req)

	for name, value := range map[protoreflect.Name]string{"project": f.project, "env": f.env} {
		if field := m.Descriptor().Fields().ByName(name); field != nil {
			m.Set(field, protoreflect.ValueOfString(value))
		}
	}
	return m.Interface().(Q)
}
