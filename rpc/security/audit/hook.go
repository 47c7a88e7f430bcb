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
	// bestEffortTimeout is the timeout for best-effort steps, whose failure does not fail the call.
	bestEffortTimeout = time.Second
	// Size limits for the parts of a record, in bytes.
	maxRequestBytes     = 2 << 10
	maxDifferencesBytes = 16 << 10
)

// repairsCatalog reports whether a call is used to repair the catalog, and so must work while the catalog is unavailable. Such a call
// proceeds even if its audit record cannot be stored.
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

// pendingChange is a configuration change whose STARTED record has been written and whose outcome is not known yet.
type pendingChange struct {
	record *pb.AuditRecord
	before proto.Message // the target's state before the change
	plan   *change.Plan  // the last plan that passed review or was stored for approval
}

// Intercepts implements serve.Hook.
func (s *service) Intercepts(op serve.Info) bool { return op.Audit != serve.Traffic }

// shouldRecord reports whether a call is audited. The node's own calls are usually steps of other calls, so they are skipped unless
// c.Internal is set.
func (s *service) shouldRecord(ctx context.Context, c *serve.Call) bool {
	return s.Node.Topology() != nil && (c.Internal || access.From(ctx).Name != access.NodeName)
}

// Denied implements serve.Hook.
func (s *service) Denied(ctx context.Context, c *serve.Call, err error) {
	if access.From(ctx).HasCredential() {
		s.recordAsync(ctx, state.Denial, c, err)
	}
}

// recordAsync queues an audit record for a call, unless the call is not audited or is over the rate limit for records.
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

// describe builds the redacted audit record for a call.
func (s *service) describe(ctx context.Context, kind string, c *serve.Call, outcome string) *pb.AuditRecord {
	r := sourceOf(ctx, kind, c).record()
	redact := s.redactor()
	r.Address, r.Outcome, r.Target = sanitize(serve.ClientAddress(ctx)), outcome, redact.target(c)

	if c.Request != nil && kind != state.Denial {
		if r.Request = redact.json(protoSchemaOf(c.Request), "", change.JSON(c.Request)); r.Request == "" || len(r.Request) > maxRequestBytes {
			r.Request = ""
			r.Incomplete = true
		}
	}

	a := approvals.Applying(ctx)
	r.ApprovalId, r.ApprovedBy = a.GetId(), a.GetDecidedBy()
	return r
}

// begin writes the STARTED record for a configuration change, so that no change takes effect without an audit record.
func (s *service) begin(ctx context.Context, c *serve.Call) (*pendingChange, error) {
	pending := &pendingChange{record: s.describe(ctx, state.Config, c, state.Started)}
	timeout := serve.RequestTimeout

	bestEffort := repairsCatalog(c)
	if bestEffort {
		timeout = bestEffortTimeout
	}

	if err := s.store(ctx, pending.record, timeout); err != nil && !bestEffort {
		kind := serve.KindOf(err)
		if c.Replayed { // an earlier attempt of this call may have made the change
			kind = serve.OutcomeUnknown
		} else if !kind.Retryable {
			kind = serve.Unavailable
		}
		return nil, serve.Errorf(kind, "the change was not started, because the catalog did not confirm its audit record: %v", err)
	}

	var err error
	if pending.before, err = s.snapshot(ctx, c); err != nil {
		pending.record.Incomplete = true
	}
	return pending, nil
}

// store writes a record, and sets its id if it is new.
func (s *service) store(ctx context.Context, r *pb.AuditRecord, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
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

	// Dry runs and the node's calls on behalf of another request get no record, but their plans are still reviewed.
	if req, ok := c.Request.(interface{ GetDryRun() bool }); (ok && req.GetDryRun()) || approvals.IsDryRun(ctx) || !s.shouldRecord(ctx, c) {
		return next(change.WithReview(ctx, func(ctx context.Context, p *change.Plan) error {
			_, err := approvals.Review(ctx, s.Node, c, p)
			return err
		}))
	}

	pending, err := s.begin(ctx, c)
	if err != nil {
		return nil, err
	}

	response, err := next(change.WithReview(ctx, func(ctx context.Context, p *change.Plan) error {
		id, err := approvals.Review(ctx, s.Node, c, p)
		if pending.plan = p; id != 0 {
			pending.record.ApprovalId = id
		} else if err != nil {
			pending.plan = nil
		}
		return err
	}))

	ctx = context.WithoutCancel(ctx)
	pending.record.Outcome = outcomeOf(err)
	if r, ok := response.(interface{ GetIncomplete() bool }); ok && err == nil && r.GetIncomplete() {
		pending.record.Outcome = "PARTIAL"
	}

	if pending.plan != nil { // even after an error, because part of the plan may have been written
		s.addDifferences(pending.record, pending.plan.Edits...)
	} else if err == nil {
		s.compare(ctx, c, pending, response)
	}

	if s.store(ctx, pending.record, bestEffortTimeout) != nil {
		s.buffer.add(pending.record)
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

// addDifferences appends the redacted diff of the edits to r, and marks r incomplete if the diff exceeds maxDifferencesBytes.
func (s *service) addDifferences(r *pb.AuditRecord, edits ...change.Edit) {
	redact := s.redactor()
	size := 0
	for _, e := range edits {
		schema := schemaOf(e)
		target := sanitize(strings.TrimSpace(e.Noun + " " + e.Name + " " + redact.pseudonym(e.Client)))
		for _, d := range change.Diff(e.Before, e.After) {
			next := &pb.AuditDifference{
				Target: target, Path: redactedPath(schema, d.Path),
				Before: redact.json(schema, d.Path, d.Before), After: redact.json(schema, d.Path, d.After),
			}
			if size += next.SizeVT(); size > maxDifferencesBytes {
				r.Incomplete = true
				return
			}
			r.Differences = append(r.Differences, next)
		}
	}
}
