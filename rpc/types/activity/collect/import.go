package collect

import (
	"cmp"
	"context"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/accesslog"
	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/segment"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
)

func (c *Collector) commit(ctx context.Context, batch *store.Batch) error {
	if err := c.store.Commit(ctx, batch); err != nil {
		return err
	}
	c.events.WithLabelValues("stored").Add(float64(batch.Stored))
	c.events.WithLabelValues("rejected").Add(float64(batch.Rejected))
	return nil
}

// Import implements the Import RPC. It stores events given as lines of Segment JSON or of an access log.
func (c *Collector) Import(ctx context.Context, req *pb.ActivityImportRequest) (*pb.ActivityImportResponse, error) {
	var fields check.Fields
	fields.AtMost("lines", len(req.Lines), pb.MaxImportLines, "entries")
	timestamp := fields.Time("time", req.Time)
	read := readSegmentLine

	switch cmp.Or(req.Format, pb.FormatSegment) {
	case pb.FormatSegment:
	case pb.FormatAccessLog:
		read = readAccessLine
	default:
		fields.Failf("format %.64q: use segment or access-log", req.Format)
	}

	p, err := c.projects.Find(ctx, req.Project)
	if err := cmp.Or(fields.Err, err); err != nil {
		return nil, err
	}

	a := &segment.RequestInfo{
		Received: serve.Now(c.node).UnixMilli(), Timestamp: timestamp, NoSkewCorrection: true,
		Visitors: c.web.Visitors, DropProperties: p.Settings.DropProperties,
	}

	batch := store.NewBatch(p, a.Received)
	resp := &pb.ActivityImportResponse{}
	for i, line := range req.Lines {
		if err := check.Readable(req.Unreadable, i); err != nil {
			resp.Rejected = append(resp.Rejected, &pb.ActivityRejectedLine{Index: uint32(i), Reason: err.Error()})
			continue
		}
		if line = strings.TrimSpace(line); line == "" {
			continue
		}

		// Including the line number keeps identical lines distinct, while a second import of the same file gets the same ids.
		a.MessageID = fmt.Sprint(shortHash(p, line), "-", req.LinesBefore+uint64(i)+1)
		if reason := batch.Add(read(p, a, line)); reason != "" {
			resp.Rejected = append(resp.Rejected, &pb.ActivityRejectedLine{Index: uint32(i), Reason: reason})
		}
	}

	resp.Stored = uint32(batch.Stored)
	err = c.commit(ctx, batch)
	if errors.As(err, new(quota.ExceededError)) {
		return nil, err
	}

	if kind := serve.KindOf(err); kind.Retryable && kind != serve.DiskFull { // other partitions may have stored their events
		return nil, fmt.Errorf("%w: repeat the import, which counts no event twice: %s", fsm.ErrOutcomeUnknown, err.Error())
	}
	return resp, err
}

func shortHash(p *project.Project, text string) string {
	hash := p.Hash(project.ForNewID, text)
	return hex.EncodeToString(hash[:8])
}

func readSegmentLine(_ *project.Project, a *segment.RequestInfo, line string) (_ *event.Event, reason string) {
	if request, err := segment.Parse([]byte(line), false); err == nil {
		for e, reason := range request.Events(a) {
			return e, reason
		}
	}
	return &event.Event{MessageID: a.MessageID, Received: a.Received}, "it is not an object in JSON of at most 32 KiB"
}

// readAccessLine converts an access log line to a page view. The device id is a keyed hash, because an unkeyed hash of an IP
// address could be reversed by brute force.
func readAccessLine(p *project.Project, a *segment.RequestInfo, line string) (_ *event.Event, reason string) {
	e := &event.Event{MessageID: a.MessageID, Received: a.Received, Type: event.Page, Name: event.Page}
	l, err := accesslog.Parse(strings.ToValidUTF8(line, "\uFFFD"))
	if err != nil {
		return e, "it is not in the Combined Log Format"
	}

	e.DeviceTime = min(max(l.Time.UnixMilli(), 0), serve.MaxTimestampMillis)
	e.Time, e.AnonymousID, e.Path = min(e.DeviceTime, a.Received), shortHash(p, l.Address+"\x00"+l.UserAgent), segment.PathOf(l.Path)
	address, _ := forwarded.Parse(l.Address) // a host name has no country
	segment.Enrich(e, a.Visitors, address, l.UserAgent)

	properties := map[string]any{"method": l.Method[:min(len(l.Method), 16)], "status": l.Status}
	if from, err := url.Parse(l.Referrer); err == nil && from.Host != "" { // drop the query and user info: they may be secret
		referrer := from.Scheme + "://" + from.Host + from.EscapedPath()
		properties["referrer"] = referrer[:min(len(referrer), serve.MaxFieldBytes)]
	}

	if slices.Contains(a.DropProperties, "path") {
		e.Path = ""
	}

	raw, _ := json.Marshal(properties) // cannot fail with these types
	e.Properties, reason = segment.CleanProperties(string(raw), a.DropProperties)
	return e, reason
}
