package flags

import (
	"context"
	"iter"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// ApplyOptions are the options of [Set.Apply].
type ApplyOptions struct {
	// Prune also deletes the flags and segments that are not in the document, except for killed flags.
	Prune bool
	// DryRun only reports what would change.
	DryRun bool
	// IfRevision makes the call fail with client.ErrConflict unless the set has this revision.
	IfRevision *uint32
	// Reason is recorded in the history.
	Reason string
}

// Apply atomically creates or replaces the flags and segments of a JSON document in flagd's format, such as one from [Set.Export]. The
// [flagspb.WriteResponse] lists the changes.
func (f *Set) Apply(ctx context.Context, document string, opts *ApplyOptions) (*flagspb.WriteResponse, error) {
	o := orZero(opts)
	return write(ctx, f, f.api().Apply, &flagspb.ApplyRequest{
		Project: f.project, Env: f.env, Document: document,
		Prune: o.Prune, DryRun: o.DryRun, Revision: o.IfRevision, Reason: o.Reason,
	})
}

// ExportOptions are the options of [Set.Export].
type ExportOptions struct {
	// Flagd inlines kills, prerequisites, rollouts and segments, so that flagd can read the document.
	Flagd bool
}

// Export returns the set as a document for [Set.Apply] or SetOptions.File. See [flagspb.ExportResponse].
func (f *Set) Export(ctx context.Context, opts *ExportOptions) (*flagspb.ExportResponse, error) {
	return f.api().Export(ctx, &flagspb.ExportRequest{Project: f.project, Env: f.env, Flagd: orZero(opts).Flagd})
}

// RevertOptions are the options of [Set.Revert] and [Set.RevertSegment].
type RevertOptions struct {
	// ToRevision is the revision to go back to. The default is the previous definition.
	ToRevision uint32
	// IfRevision makes the call fail with client.ErrConflict unless the flag or segment has this revision.
	IfRevision *uint32
	// Reason is recorded in the history.
	Reason string
}

// Revert restores an earlier definition of a flag, which may have been deleted, as a new revision. A killed flag stays killed. It returns
// client.ErrNotFound if the history has no such definition.
func (f *Set) Revert(ctx context.Context, key string, opts *RevertOptions) (*Flag, error) {
	return flagOf(write(ctx, f, f.api().Revert, f.revertRequest(key, opts)))
}

// RevertSegment is like [Set.Revert] for a segment.
func (f *Set) RevertSegment(ctx context.Context, key string, opts *RevertOptions) (*Segment, error) {
	return segmentOf(write(ctx, f, f.api().RevertSegment, f.revertRequest(key, opts)))
}

func (f *Set) revertRequest(key string, opts *RevertOptions) *flagspb.RevertRequest {
	o := orZero(opts)
	return &flagspb.RevertRequest{
		Project: f.project, Env: f.env, Key: key,
		ToRevision: o.ToRevision, Revision: o.IfRevision, Reason: o.Reason,
	}
}

// ListHistory lists the changes of a flag, newest first. See [flagspb.Change].
func (f *Set) ListHistory(ctx context.Context, key string) iter.Seq2[*flagspb.Change, error] {
	return f.history(ctx, f.api().History, key)
}

// ListSegmentHistory lists the changes of a segment, newest first. See [flagspb.Change].
func (f *Set) ListSegmentHistory(ctx context.Context, key string) iter.Seq2[*flagspb.Change, error] {
	return f.history(ctx, f.api().SegmentHistory, key)
}

func (f *Set) history(ctx context.Context, call method[*flagspb.HistoryRequest, *flagspb.HistoryResponse], key string) iter.Seq2[*flagspb.Change, error] {
	return conn.Pages("", func(token string) ([]*flagspb.Change, string, error) {
		resp, err := call(ctx, &flagspb.HistoryRequest{Project: f.project, Env: f.env, Key: key, PageToken: token})
		return resp.GetChanges(), resp.GetNextPageToken(), err
	})
}

// ListSetHistory lists the changes of all flags and segments of the set, newest first. See [flagspb.Change].
func (f *Set) ListSetHistory(ctx context.Context) iter.Seq2[*flagspb.Change, error] {
	return conn.Pages("", func(token string) ([]*flagspb.Change, string, error) {
		resp, err := f.api().SetHistory(ctx, &flagspb.SetHistoryRequest{Project: f.project, Env: f.env, PageToken: token})
		return resp.GetChanges(), resp.GetNextPageToken(), err
	})
}

// GetCopies reports for each node which revision of the set it has, and which revision it has sent to its watchers. See
// [flagspb.ListCopiesResponse].
func (f *Set) GetCopies(ctx context.Context) (*flagspb.ListCopiesResponse, error) {
	return f.api().ListCopies(ctx, &flagspb.ListCopiesRequest{Project: f.project, Env: f.env})
}
