package flags

import (
	"context"
	"iter"
	"strings"

	"google.golang.org/grpc"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// WithActor returns a context that attributes writes to the given name in the change history. The name must be printable ASCII.
func WithActor(ctx context.Context, name string) context.Context {
	return conn.WithHeader(ctx, "holdfast-actor", name)
}

// WriteOptions are the options of most writes to a flag or segment.
type WriteOptions struct {
	// IfRevision makes the write a compare-and-set: it fails with client.ErrConflict unless the flag or segment has this revision. 0 means
	// that it must not exist.
	IfRevision *uint32
	// Reason is recorded in the history.
	Reason string
}

// Put creates or replaces a flag. A killed flag stays killed. It returns client.ErrInvalid if config is invalid or refers to a flag or
// segment that does not exist. To create a flag only if it is missing, as a service does at startup, set IfRevision to 0 and ignore
// client.ErrConflict:
//
//	_, err := set.Put(ctx, "new-checkout", flags.Boolean(false), &flags.WriteOptions{IfRevision: new(uint32(0))})
func (f *Set) Put(ctx context.Context, key string, config Config, opts *WriteOptions) (*Flag, error) {
	definition, err := config.encode()
	if err != nil {
		return nil, err
	}
	return flagOf(write(ctx, f, f.api().Put, f.putRequest(key, definition, opts)))
}

// Get reads a flag from the cluster. It returns client.ErrNotFound if there is none. To evaluate a flag, use a method such as [Set.Bool].
func (f *Set) Get(ctx context.Context, key string) (*Flag, error) {
	return flagOf(f.api().Get(ctx, &flagspb.GetRequest{Project: f.project, Env: f.env, Key: key}))
}

// ListOptions filters the result of [Set.List]. A flag must match all fields that are set.
type ListOptions struct {
	// Text selects the flags that contain it in their key or description.
	Text string
	// Owner selects the flags that have it among their owners.
	Owner string
	// State selects the flags that are enabled, disabled or killed.
	State State
	// Segment selects the flags that refer directly to the segment with this key.
	Segment string
}

// List lists flags by key.
func (f *Set) List(ctx context.Context, opts *ListOptions) iter.Seq2[*Flag, error] {
	o := orZero(opts)
	return listItems(flagOf, func(token string) (*flagspb.ListResponse, error) {
		return f.api().List(ctx, &flagspb.ListRequest{
			Project: f.project, Env: f.env, PageToken: token,
			Text: o.Text, Owner: o.Owner, State: strings.ToLower(string(o.State)), Segment: o.Segment,
		})
	})
}

// DeleteOptions are the options of [Set.Delete].
type DeleteOptions struct {
	// LiftKill allows deleting a killed flag, after which clients use the default in their code.
	LiftKill bool
	// IfRevision makes the call fail with client.ErrConflict unless the flag has this revision.
	IfRevision *uint32
	// Reason is recorded in the history.
	Reason string
}

// Delete deletes a flag. [Set.Revert] restores it. It returns client.ErrNotFound if there is no such flag, and client.ErrConflict if the
// flag is a prerequisite of another one, or is killed and LiftKill is not set.
func (f *Set) Delete(ctx context.Context, key string, opts *DeleteOptions) error {
	o := orZero(opts)
	_, err := write(ctx, f, f.api().Delete, &flagspb.DeleteRequest{
		Project: f.project, Env: f.env, Key: key,
		Lift: o.LiftKill, Revision: o.IfRevision, Reason: o.Reason,
	})
	return err
}

// On enables a boolean flag and makes true its default. It returns client.ErrNotFound if there is no such flag, and client.ErrConflict if
// the flag has no such value, has targeting or a rollout, or is killed with the other value.
func (f *Set) On(ctx context.Context, key string, opts *WriteOptions) (*Flag, error) {
	return flagOf(write(ctx, f, f.api().On, f.switchRequest(key, opts)))
}

// Off is like [Set.On], but makes false the default. To switch off a flag with targeting or a rollout, use [Set.Kill].
func (f *Set) Off(ctx context.Context, key string, opts *WriteOptions) (*Flag, error) {
	return flagOf(write(ctx, f, f.api().Off, f.switchRequest(key, opts)))
}

// KillOptions are the options of [Set.Kill].
type KillOptions struct {
	// Variant is the variant to serve. The default is the flag's off variant; see Config.OffVariant.
	Variant string
	// IfRevision makes the call fail with client.ErrConflict unless the flag has this revision.
	IfRevision *uint32
	// Reason is recorded in the history.
	Reason string
}

// Kill is the kill switch: it makes a flag serve one variant to all clients, whatever its Config says, until [Set.LiftKill] is called. It
// returns client.ErrNotFound if there is no such flag, and client.ErrInvalid if the flag has no off variant and Variant is not set.
func (f *Set) Kill(ctx context.Context, key string, opts *KillOptions) (*Flag, error) {
	o := orZero(opts)
	return flagOf(write(ctx, f, f.api().Kill, &flagspb.KillRequest{
		Project: f.project, Env: f.env, Key: key,
		Variant: o.Variant, Revision: o.IfRevision, Reason: o.Reason,
	}))
}

// LiftKill releases the kill switch of a flag, so that its Config applies again. It returns client.ErrNotFound if there is no such flag.
// It is not an error if the flag is not killed.
func (f *Set) LiftKill(ctx context.Context, key string, opts *WriteOptions) (*Flag, error) {
	o := orZero(opts)
	return flagOf(write(ctx, f, f.api().Kill, &flagspb.KillRequest{
		Project: f.project, Env: f.env, Key: key,
		Lift: true, Revision: o.IfRevision, Reason: o.Reason,
	}))
}

// PutSegment creates or replaces a segment. It returns client.ErrInvalid if config is invalid.
func (f *Set) PutSegment(ctx context.Context, key string, config SegmentConfig, opts *WriteOptions) (*Segment, error) {
	definition, err := encodeDefinition(config)
	if err != nil {
		return nil, err
	}
	return segmentOf(write(ctx, f, f.api().PutSegment, f.putRequest(key, definition, opts)))
}

// GetSegment reads a segment from the cluster. It returns client.ErrNotFound if there is none.
func (f *Set) GetSegment(ctx context.Context, key string) (*Segment, error) {
	return segmentOf(f.api().GetSegment(ctx, &flagspb.GetRequest{Project: f.project, Env: f.env, Key: key}))
}

// ListSegmentsOptions filters the result of [Set.ListSegments]. A segment must match all fields that are set.
type ListSegmentsOptions struct {
	// Text selects the segments that contain it in their key or description.
	Text string
	// Owner selects the segments that have it among their owners.
	Owner string
	// Segment selects the segments that refer directly to the segment with this key.
	Segment string
}

// ListSegments lists segments by key.
func (f *Set) ListSegments(ctx context.Context, opts *ListSegmentsOptions) iter.Seq2[*Segment, error] {
	o := orZero(opts)
	return listItems(segmentOf, func(token string) (*flagspb.ListResponse, error) {
		return f.api().ListSegments(ctx, &flagspb.ListRequest{
			Project: f.project, Env: f.env, PageToken: token,
			Text: o.Text, Owner: o.Owner, Segment: o.Segment,
		})
	})
}

// DeleteSegment deletes a segment. It returns client.ErrNotFound if there is no such segment, and client.ErrConflict if a rule refers
// to it.
func (f *Set) DeleteSegment(ctx context.Context, key string, opts *WriteOptions) error {
	o := orZero(opts)
	_, err := write(ctx, f, f.api().DeleteSegment, &flagspb.DeleteRequest{
		Project: f.project, Env: f.env, Key: key,
		Revision: o.IfRevision, Reason: o.Reason,
	})
	return err
}

func (f *Set) putRequest(key, definition string, opts *WriteOptions) *flagspb.PutRequest {
	o := orZero(opts)
	return &flagspb.PutRequest{Project: f.project, Env: f.env, Key: key, Definition: definition, Revision: o.IfRevision, Reason: o.Reason}
}

func (f *Set) switchRequest(key string, opts *WriteOptions) *flagspb.SwitchRequest {
	o := orZero(opts)
	return &flagspb.SwitchRequest{Project: f.project, Env: f.env, Key: key, Revision: o.IfRevision, Reason: o.Reason}
}

func (f *Set) api() flagspb.FlagsClient { return flagspb.NewFlagsClient(f.c.Retrying()) }

// method is a method of a generated client.
type method[Req, Resp any] = func(context.Context, Req, ...grpc.CallOption) (Resp, error)

// write sends a request that changes f, and waits until evaluations see the change.
func write[Req any, Resp interface{ GetRevision() uint32 }](ctx context.Context, f *Set, call method[Req, Resp], req Req) (Resp, error) {
	resp, err := call(ctx, req)
	if err == nil {
		f.awaitWrite(ctx, resp.GetRevision())
	}
	return resp, err
}

// listItems iterates over the flags or segments on the pages that get returns.
func listItems[T any](convert func(*flagspb.Item, error) (*T, error), get func(token string) (*flagspb.ListResponse, error)) iter.Seq2[*T, error] {
	pages := conn.Pages("", func(token string) ([]*flagspb.Item, string, error) {
		resp, err := get(token)
		return resp.GetItems(), resp.GetNextPageToken(), err
	})

	return func(yield func(*T, error) bool) {
		for item, err := range pages {
			converted, err := convert(item, err)
			if !yield(converted, err) || err != nil {
				return
			}
		}
	}
}
