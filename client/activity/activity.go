// Package activity queries, erases and exports user activity events. To use it, call client.Client.Activity.
//
// Track sends events and waits until they are stored. To buffer events in the background, use a Segment or RudderStack client, such
// as github.com/segmentio/analytics-go, with the project's write key.
package activity

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The messages of the API. api/proto/holdfast/activity describes their fields.
type (
	// Project contains the settings of a project.
	Project = pb.ActivityProject
	// Usage holds the number of bytes that a project stores, and its quota.
	Usage = pb.ActivityUsage
	// Query describes a trend, funnel, paths, experiment or schema query.
	Query = pb.ActivityQuestion
	// Result holds the rows that a query returned, in the field for the query's kind.
	Result = pb.ActivityAnswer
	// Filter is a condition on an event; see Where.
	Filter = pb.ActivityFilter
	// Step selects events by name and filters, for example for one stage of a funnel.
	Step = pb.ActivityStep
	// Event is a stored event. Its properties are a JSON object.
	Event = pb.ActivityEvent
	// Person has the events and the anonymous ids of a person.
	Person = pb.ActivityPerson
	// Rejection says why an event was rejected.
	Rejection = pb.ActivityRejection
	// File is a Parquet file of an export.
	File = pb.ActivityFile
	// Imported is the result of Import. It lists the rejected lines.
	Imported = pb.ActivityImportResponse
)

// The kinds of query.
const (
	Trend      = pb.Trend
	Funnel     = pb.Funnel
	Paths      = pb.Paths
	Experiment = pb.Experiment
	Schema     = pb.Schema
)

// The kinds of a person's id; see Activity.WithIDKind.
const (
	UserID      = pb.UserID
	AnonymousID = pb.AnonymousID
)

// The formats of Import.
const (
	FormatSegment   = pb.FormatSegment
	FormatAccessLog = pb.FormatAccessLog
)

// Now is the cursor that makes Stream start after the newest event.
const Now = pb.CursorNow

// maxQueryTime is the longest time that a query or an export may spend queued and running on a node.
const maxQueryTime = 90 * time.Second

// Activity is the API for the events of one project. It is safe for concurrent use.
type Activity struct {
	c       *conn.Conn
	api     pb.ActivityClient
	project string
	idKind  string // see WithIDKind
}

// New is used by package client. Applications call client.Client.Activity instead.
func New(c *conn.Conn, project string) *Activity {
	return &Activity{c: c, api: pb.NewActivityClient(c.Retrying()), project: project}
}

// Where returns a filter. op is eq, ne, prefix, gt or lt. Pass a number or a boolean in its string form.
func Where(field, op, value string) *Filter {
	return &Filter{Field: field, Op: op, Value: structpb.NewStringValue(value)}
}

func (a *Activity) request() *pb.ActivityRequest { return &pb.ActivityRequest{Project: a.project} }

// Put creates the project, or changes the settings that are given. settings may be nil. To empty a list, name it in Clear. If
// Revision is set, the project must have that revision, or the error is a client.ErrConflict.
func (a *Activity) Put(ctx context.Context, settings *Project) (*Project, error) {
	req := &Project{}
	proto.Merge(req, settings)
	req.Project = a.project
	return a.api.PutProject(ctx, req)
}

// Usage returns how many bytes the project stores, and its quota. A project that has reached its quota rejects imports with
// client.ErrExhausted.
func (a *Activity) Usage(ctx context.Context) (*Usage, error) {
	return a.api.GetUsage(ctx, a.request())
}

// Get returns the settings of the project, with its write key.
func (a *Activity) Get(ctx context.Context) (*Project, error) {
	return a.api.GetProject(ctx, a.request())
}

// Delete deletes the project with all its events.
func (a *Activity) Delete(ctx context.Context) error {
	_, err := a.api.DeleteProject(ctx, &pb.DeleteActivityProjectRequest{Project: a.project})
	return err
}

// DeleteIfRevision is like Delete, but returns client.ErrConflict unless the project has the given revision.
func (a *Activity) DeleteIfRevision(ctx context.Context, revision uint32) error {
	_, err := a.api.DeleteProject(ctx, &pb.DeleteActivityProjectRequest{Project: a.project, Revision: &revision})
	return err
}

// Query runs a query. It may take up to 90 seconds longer than client.Config.Timeout.
func (a *Activity) Query(ctx context.Context, query *Query) (*Result, error) {
	req := &Query{}
	proto.Merge(req, query)
	req.Project = a.project
	return a.api.Query(ctx, req, conn.MayTake(maxQueryTime))
}

// WithIDKind returns a copy of a whose Person, Erase and Anonymize read their id only as a UserID, or only as an AnonymousID. By
// default, they cover the user and the anonymous visitor with that id. An anonymous id never stands for the user that it is linked to.
func (a *Activity) WithIDKind(kind string) *Activity {
	changed := *a
	changed.idKind = kind
	return &changed
}

// Person returns all events of a person in a time range, oldest first. If from or to is zero, the range is unbounded on that side.
func (a *Activity) Person(ctx context.Context, id string, from, to time.Time) (*Person, error) {
	req := &pb.ActivityPersonRequest{Project: a.project, Id: id, Kind: a.idKind, From: conn.Timestamp(from), To: conn.Timestamp(to)}
	all := &Person{}
	for {
		page, err := a.api.GetPerson(ctx, req, conn.MayTake(maxQueryTime))
		if err != nil {
			return nil, err
		}

		all.Id = page.Id
		all.LinkedUserId = page.LinkedUserId
		all.AnonymousIds = page.AnonymousIds
		all.Events = append(all.Events, page.Events...)
		if req.PageToken = page.NextPageToken; req.PageToken == "" {
			return all, nil
		}
	}
}

// Erase deletes all of a person's past events, including those that arrive late (GDPR user erasure). Once it returns, no result
// includes them. The Parquet files are rewritten in the background; see Pending. If Erase fails, call it again.
func (a *Activity) Erase(ctx context.Context, id string) error { return a.erase(ctx, id, pb.Erase) }

// Anonymize is like Erase, but keeps the events under a random id, without their properties.
func (a *Activity) Anonymize(ctx context.Context, id string) error {
	return a.erase(ctx, id, pb.Anonymize)
}

func (a *Activity) erase(ctx context.Context, id, mode string) error {
	_, err := a.api.ErasePerson(ctx, &pb.EraseActivityPersonRequest{Project: a.project, Id: id, Kind: a.idKind, Mode: mode})
	return err
}

// Pending returns the number of erasures that have not been applied to the Parquet files yet.
func (a *Activity) Pending(ctx context.Context) (int, error) {
	resp, err := a.api.GetDeletions(ctx, a.request())
	return int(resp.GetPending()), err
}

// Rejected returns the last 1,000 rejected events, newest first.
func (a *Activity) Rejected(ctx context.Context) ([]*Rejection, error) {
	resp, err := a.api.ListRejected(ctx, a.request())
	return resp.GetEvents(), err
}

// Import stores up to 10,000 lines of a file, with a total size of at most 3 MiB. linesBefore is the number of lines that precede
// them in the file. Import is idempotent for events that have a timestamp. Events without one are stamped with the time of the call.
func (a *Activity) Import(ctx context.Context, format string, lines []string, linesBefore int) (*Imported, error) {
	req := &pb.ActivityImportRequest{Project: a.project, Format: format, Lines: lines, LinesBefore: uint64(linesBefore), Time: conn.Timestamp(time.Now())}
	return a.api.Import(ctx, req)
}

// Batch holds the next events of a stream, and the cursor from which to resume after them.
type Batch = pb.ActivityStreamResponse

// Stream yields events in arrival order, at least once, until ctx is done or an error occurs. An empty cursor starts at the oldest
// available event. A cursor is valid for at least ten minutes; an expired one fails with ErrGone. Batches may be empty, so that a
// consumer can store a fresh cursor.
func (a *Activity) Stream(ctx context.Context, cursor string) iter.Seq2[*Batch, error] {
	const longPollTimeout = 20 * time.Second
	return func(yield func(*Batch, error) bool) {
		// The first call does not long-poll, so that it promptly resolves Now to a fixed cursor. A retry with Now would skip the
		// events that arrived in the meantime.
		req := &pb.ActivityStreamRequest{Project: a.project, Cursor: cursor}
		for {
			batch, err := a.api.Stream(ctx, req, conn.MayTake(longPollTimeout))
			if !yield(batch, err) || err != nil {
				return
			}
			req.Cursor, req.WaitSeconds = batch.Cursor, longPollTimeout.Seconds()
		}
	}
}

// Export waits until all earlier events and erasures have reached the Parquet files, and lists the files that have events in a time
// range. If from or to is zero, the range is unbounded on that side.
func (a *Activity) Export(ctx context.Context, from, to time.Time) ([]*File, error) {
	req := &pb.ActivityExportRequest{Project: a.project, From: conn.Timestamp(from), To: conn.Timestamp(to)}
	resp, err := a.api.Export(ctx, req, conn.MayTake(maxQueryTime))
	return resp.GetFiles(), err
}

// Open returns the content of an exported file, which the caller must close. It reads from any node; see client.Config.HTTPURLs.
// If the file was replaced since the export, the error is an ErrGone.
func (a *Activity) Open(ctx context.Context, f *File) (io.ReadCloser, error) {
	const prefix = "/api/v1/activity/"
	_, rest, found := strings.Cut(f.GetUrl(), prefix)
	if !found {
		return nil, fmt.Errorf("%w: the file is not from an export", conn.ErrInvalid)
	}

	content, err := a.c.Download(ctx, prefix+rest)
	if statusErr, ok := errors.AsType[*conn.StatusError](err); ok && statusErr.Status == http.StatusGone {
		return nil, fmt.Errorf("%w: %s", conn.ErrGone, statusErr.Detail)
	}
	return content, err
}
