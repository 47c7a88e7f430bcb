package audit

import (
	"context"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	state "github.com/holdfastdb/holdfast/fsm/security/audit"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/approvals"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// shortWait is the timeout for best-effort steps, whose failure does not fail the call.
	shortWait = time.Second
	// Sizes of the parts of a record, in bytes.
	maxRequest     = 2 << 10
	maxDifferences = 16 << 10
)

// repairsCatalog reports whether a call must work while the catalog is unavailable. Such a call proceeds even if its record
// cannot be stored.
func repairsCatalog(c *serve.Call) bool {
	name := nameOf(c.Info)
	return name == "cluster.TransferLeader" || name == "cluster.SkipEntry"
}

func nameOf(op serve.Info) string { return string(op.Area) + "." + op.Name }

// kindOf returns the record kind for an audited operation.
func kindOf(op serve.Info) string {
	switch op.Audit {
	case serve.DataRead:
		return state.Read
	case serve.DataChange:
		return state.Data
	}
	return state.Config
}

// intent is a configuration change whose STARTED record has been written and whose outcome is not known yet.
type intent struct {
	record *pb.AuditRecord
	before proto.Message // the snapshot of the target
	plan   *change.Plan  // the last one that was accepted
}

// Watches implements serve.Hook.
func (s *service) Watches(op serve.Info) bool { return op.Audit != serve.Traffic }

// shouldRecord reports whether a call is audited. The node's own calls are usually steps of other calls, so they are skipped unless
// c.Own is set.
func (s *service) shouldRecord(ctx context.Context, c *serve.Call) bool {
	return s.Node.Topology() != nil && (c.Own || access.From(ctx).Name != access.NodeName)
}

// Denied implements serve.Hook.
func (s *service) Denied(ctx context.Context, c *serve.Call, err error) {
	if access.From(ctx).HasCredential() {
		s.recordAsync(ctx, state.Denial, c, err)
	}
}

// recordAsync records a call asynchronously.
func (s *service) recordAsync(ctx context.Context, kind string, c *serve.Call, err error) {
	if s.shouldRecord(ctx, c) && s.buffer.admitCall(ctx, sourceOf(ctx, kind, c), c.Request, outcomeOf(err)) {
		s.buffer.add(s.describe(ctx, kind, c, outcomeOf(err)))
	}
}

func sourceOf(ctx context.Context, kind string, c *serve.Call) source {
	p := access.From(ctx)
	req, ok := c.Request.(interface{ GetOmitPayload() bool })
	return source{kind, p.Name, p.Person, string(c.Area), c.Name, ok && kind == state.Read && req.GetOmitPayload()}
}

// outcomeOf returns "OK" or the error's reason. It omits the error message, which may quote the request.
func outcomeOf(err error) string {
	if err == nil {
		return "OK"
	}
	return serve.KindOf(err).Reason
}

func (s *service) describe(ctx context.Context, kind string, c *serve.Call, outcome string) *pb.AuditRecord {
	r := sourceOf(ctx, kind, c).record()
	hide := s.redactor()
	r.Address, r.Outcome, r.Target = clean(serve.Address(ctx)), outcome, hide.target(c)

	if c.Request != nil && kind != state.Denial {
		if r.Request = hide.json(marksOf(c.Request), "", change.JSON(c.Request)); r.Request == "" || len(r.Request) > maxRequest {
			r.Request = ""
			r.Incomplete = true
		}
	}

	a := approvals.Applying(ctx)
	r.ApprovalId, r.ApprovedBy = a.GetId(), a.GetDecidedBy()
	return r
}

// begin writes the STARTED record for a configuration change, so that no change takes effect without an audit record.
func (s *service) begin(ctx context.Context, c *serve.Call) (*intent, error) {
	in := &intent{record: s.describe(ctx, state.Config, c, state.Started)}
	wait := serve.RequestTimeout

	optional := repairsCatalog(c)
	if optional {
		wait = shortWait
	}

	if err := s.store(ctx, in.record, wait); err != nil && !optional {
		kind := serve.KindOf(err)
		if c.Replayed { // an earlier attempt may have got further
			kind = serve.OutcomeUnknown
		} else if !kind.Retryable {
			kind = serve.Unavailable
		}
		return nil, serve.Errorf(kind, "the change was not started, because the catalog did not confirm its audit record: %v", err)
	}

	var err error
	if in.before, err = s.snapshot(ctx, c); err != nil {
		in.record.Incomplete = true
	}
	return in, nil
}

// store writes a record, and sets its id if it is new.
func (s *service) store(ctx context.Context, r *pb.AuditRecord, wait time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, wait)
	defer cancel()

	id, err := write(ctx, s.Node, r)
	if r.Id == 0 {
		r.Id = id
	}
	return err
}

// Around implements serve.Hook.
func (s *service) Around(ctx context.Context, c *serve.Call, next func(context.Context) (proto.Message, error)) (proto.Message, error) {
	if kind := kindOf(c.Info); kind != state.Config || c.Executed {
		return s.runAndRecordAsync(ctx, kind, c, next)
	}

	if req, ok := c.Request.(interface{ GetDryRun() bool }); (ok && req.GetDryRun()) || !s.shouldRecord(ctx, c) {
		return next(change.WithReview(ctx, func(ctx context.Context, p *change.Plan) error {
			_, err := approvals.Review(ctx, s.Node, c, p)
			return err
		}))
	}

	in, err := s.begin(ctx, c)
	if err != nil {
		return nil, err
	}

	response, err := next(change.WithReview(ctx, func(ctx context.Context, p *change.Plan) error {
		id, err := approvals.Review(ctx, s.Node, c, p)
		if in.plan = p; id != 0 {
			in.record.ApprovalId = id
		} else if err != nil {
			in.plan = nil
		}
		return err
	}))

	ctx = context.WithoutCancel(ctx)
	in.record.Outcome = outcomeOf(err)
	if r, ok := response.(interface{ GetIncomplete() bool }); ok && err == nil && r.GetIncomplete() {
		in.record.Outcome = "PARTIAL"
	}

	if in.plan != nil { // even after an error, because part of the plan may have been written
		s.addDifferences(in.record, in.plan.Edits...)
	} else if err == nil {
		s.compare(ctx, c, in, response)
	}

	if s.store(ctx, in.record, shortWait) != nil {
		s.buffer.add(in.record)
	}
	return response, err
}

// runAndRecordAsync executes a call and records it asynchronously, so the call does not depend on the catalog.
func (s *service) runAndRecordAsync(ctx context.Context, kind string, c *serve.Call, next func(context.Context) (proto.Message, error)) (proto.Message, error) {
	if c.Stream { // record it first, because a stream may never return
		s.recordAsync(ctx, kind, c, nil)
		return next(ctx)
	}

	response, err := next(ctx)
	if !serve.IsDenial(err) {
		s.recordAsync(ctx, kind, c, err)
	}
	return response, err
}

func (s *service) addDifferences(r *pb.AuditRecord, edits ...change.Edit) {
	hide := s.redactor()
	size := 0
	for _, e := range edits {
		schema := schemaOf(e)
		target := clean(strings.TrimSpace(e.Noun + " " + e.Name + " " + hide.pseudonym(e.Client)))
		for _, d := range change.Diff(e.Before, e.After) {
			next := &pb.AuditDifference{
				Target: target, Path: pathOf(schema, d.Path),
				Before: hide.json(schema, d.Path, d.Before), After: hide.json(schema, d.Path, d.After),
			}
			if size += next.SizeVT(); size > maxDifferences {
				r.Incomplete = true
				return
			}
			r.Differences = append(r.Differences, next)
		}
	}
}
