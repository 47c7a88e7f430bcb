// Package approvals enforces the two-person rule for changes to protected flags and policies.
//
// Before a call writes, it announces a change.Plan that lists its edits. If the plan affects a protected name, the call is stored
// as a pending request with a digest of the plan. Approval executes the call again, and lets it write only if its new plan has the
// same digest, so the approver gets exactly the change that they reviewed.
package approvals

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/security/approvals"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Type declares the service. The hook of package audit calls Review.
var Type = serve.Type{
	Area:     access.Audit,
	Catalog:  state.Type(),
	Services: []protoreflect.FullName{"holdfast.approvals.v1.Approvals"},
	Open:     open,
}

type service struct {
	*serve.Env
	protectSem chan struct{} // serializes protect calls, so that races exceed maxTenantProtections by at most one per node
}

func open(env serve.Env) (*serve.Service, error) {
	s := service{&env, make(chan struct{}, 1)}
	ops := []serve.Op{
		serve.Handled("Protect", 0, serve.Admin, serve.ConfigChange, s.protect),
		serve.Handled("Unprotect", 0, serve.Admin, serve.ConfigChange, s.unprotect),
		serve.Handled("ListProtections", 0, serve.Read, serve.Traffic, s.listProtections),
		serve.Handled("ListApprovals", 0, serve.Read, serve.Traffic, s.list),
		serve.Handled("GetApproval", 0, serve.Read, serve.Traffic, s.get),
		serve.Handled("Approve", 0, serve.Write, serve.ConfigChange, s.approve),
		serve.Handled("Reject", 0, serve.Write, serve.ConfigChange, s.reject),
	}

	for i := range ops { // the area depends on the target, so the handlers check the grants
		ops[i] = ops[i].InAnyArea()
	}
	return &serve.Service{Ops: ops, Caps: s.caps()}, nil
}

func (s service) caps() []serve.Cap {
	count := func(f func(*fsm.View) (int64, error)) func() int64 {
		return func() int64 {
			view := s.Node.CatalogView()
			defer view.Close()
			n, _ := f(fsm.ViewOf(view, state.TypeID, s.Node.Now(serve.CatalogGroup))) // ignore the error: a metrics scrape must not fail
			return n
		}
	}

	return []serve.Cap{
		{Name: "approval_requests", Max: state.MaxRequests, Used: count(func(v *fsm.View) (int64, error) { return state.PendingCount(v) })},
		{Name: "protections", Max: state.MaxProtections, Used: count(func(v *fsm.View) (int64, error) {
			row, err := state.Protections(v)
			return int64(len(row.GetProtections())), err
		})},
	}
}

// checkGrants returns an error unless the client has the grants in a.Needs, with each role capped at maxRole.
func checkGrants(ctx context.Context, a *pb.Approval, maxRole access.Role) error {
	for _, text := range a.Needs {
		g, err := access.ParseGrant(text)
		if err != nil {
			return err
		}

		if g.Role.Includes(maxRole) {
			g.Role = maxRole
		}
		if !access.From(ctx).Covers(g) {
			return serve.Deny(access.From(ctx), g.Role, g.Area, g.Pattern)
		}
	}
	return nil
}

func (s service) list(ctx context.Context, req *pb.ListApprovalsRequest) (*pb.ApprovalList, error) {
	states := []string{state.Pending, state.Applying, state.Applied, state.Rejected, state.Expired, state.Failed, state.Unknown}
	if req.State != "" && !slices.Contains(states, req.State) {
		return nil, serve.Invalidf("state %.40q: use one of %s", req.State, strings.Join(states, ", "))
	}

	resp, err := serve.ExecuteInCatalog[pb.ApprovalList](ctx, s.Node, state.TypeID, state.OpList, req)
	return &pb.ApprovalList{Approvals: slices.DeleteFunc(resp.GetApprovals(), func(a *pb.Approval) bool {
		return (req.State != "" && a.State != req.State) || checkGrants(ctx, a, access.Read) != nil
	})}, err
}

// find returns an approval request, or NotFound if the client may not read it.
func (s service) find(ctx context.Context, id uint64) (*pb.StoredApproval, error) {
	stored, err := serve.ExecuteInCatalog[pb.StoredApproval](ctx, s.Node, state.TypeID, state.OpGet, &pb.ApprovalRef{Id: id})
	if err == nil && checkGrants(ctx, stored.Approval, access.Read) != nil { // a denial would leak another tenant's names
		return nil, fsm.Errorf(fsm.NotFound, "no request for approval %d", id)
	}
	return stored, err
}

func (s service) get(ctx context.Context, req *pb.ApprovalRef) (*pb.Approval, error) {
	stored, err := s.find(ctx, req.Id)
	if err != nil {
		return nil, err
	}

	request, err := s.unpack(stored)
	if err != nil {
		return nil, err
	}

	stored.Approval.Request = change.JSON(request)
	stored.Approval.Differences = stored.Change.Differences
	return stored.Approval, nil
}

// decide authorizes the client and moves a pending request to the given state.
func (s service) decide(ctx context.Context, req *pb.Decision, to string) (*pb.StoredApproval, error) {
	stored, err := s.find(ctx, req.Id)
	if err != nil {
		return nil, err
	}

	caller := access.From(ctx)
	if err := cmp.Or(checkGrants(ctx, stored.Approval, access.Admin), checkPerson(caller), serve.CheckText("reason", req.Reason)); err != nil {
		return nil, err
	}
	if to == state.Applying && (strings.EqualFold(caller.Person, stored.Approval.Person) || caller.Name == stored.Approval.Principal) {
		return nil, serve.Errorf(serve.PermissionDenied, "%s made request %d: another person must approve it", stored.Approval.Person, req.Id)
	}

	step := &pb.ApprovalStep{Id: req.Id, State: to, Person: caller.Person, Reason: req.Reason}
	stored.Approval, err = serve.ExecuteInCatalog[pb.Approval](ctx, s.Node, state.TypeID, state.OpDecide, step)
	return stored, err
}

func (s service) reject(ctx context.Context, req *pb.Decision) (*pb.Approval, error) {
	stored, err := s.decide(ctx, req, state.Rejected)
	return stored.GetApproval(), err
}

func (s service) approve(ctx context.Context, req *pb.Decision) (*pb.Approval, error) {
	// Detach from the client's context, so that a disconnect cannot leave the request half applied.
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), serve.RequestTimeout)
	defer cancel()

	stored, err := s.decide(ctx, req, state.Applying)
	if err != nil {
		return nil, err
	}

	// A retry can get the decision of an earlier attempt, which may have finished since.
	isRetry := serve.CallerOf(ctx, s.Node).IsRetry
	if isRetry {
		switch current, err := s.find(ctx, req.Id); {
		case err != nil:
			return nil, fmt.Errorf("%w: read the request: %s", fsm.ErrOutcomeUnknown, err.Error())
		case current.Approval.State == state.Applied:
			return current.Approval, nil
		case current.Approval.State == state.Unknown:
			return nil, fmt.Errorf("%w: check whether request %d has changed its target", fsm.ErrOutcomeUnknown, req.Id)
		case current.Approval.State != state.Applying:
			return nil, fsm.Errorf(fsm.Conflict, "request %d could not be applied, and is now %s", req.Id, current.Approval.State)
		}
	}

	a := &approvedCall{Approval: stored.Approval}
	applyErr := s.apply(context.WithValue(ctx, approvedCallKey{}, a), stored)
	if applyErr == nil && !a.matched && !isRetry { // there was nothing left to change, and not because of an earlier attempt
		applyErr = errTargetChanged
	}

	step := &pb.ApprovalStep{Id: req.Id, State: state.Applied, Reason: req.Reason}
	if applyErr != nil {
		step.State, step.Reason = state.Failed, strings.ToValidUTF8(fmt.Sprintf("%.256s", applyErr), "?")
		if k := serve.KindOf(applyErr); k == serve.OutcomeUnknown {
			step.State = state.Unknown
		} else if k.Retryable { // safe to approve again: after a partial write, the digest no longer matches
			step.State = state.Pending
		}
	}

	ctx, cancel = context.WithTimeout(context.WithoutCancel(ctx), serve.RequestTimeout)
	defer cancel()

	if _, err := serve.ExecuteInCatalog[pb.Approval](ctx, s.Node, state.TypeID, state.OpFinish, step); err != nil {
		s.Log.Warn("cannot store the outcome of an approved request", "request", req.Id, "error", err)
	}

	a.State = step.State
	return a.Approval, applyErr
}

// apply executes a request with its author's identity and grants, because the plan can depend on which resources the author can see.
func (s service) apply(ctx context.Context, stored *pb.StoredApproval) error {
	req, err := s.unpack(stored)
	if err != nil {
		return err
	}

	a := stored.Approval
	author, err := authorOf(stored)
	if err != nil {
		return err
	}

	// The plan is built from this node's copy of the catalog, so let that catch up.
	if err := sleep.Until(ctx, 5*time.Millisecond, func() bool { return s.hasDecision(a.Id) }); err != nil {
		return err
	}

	resp, err := s.Table.CallAs(change.WithApproval(ctx), author, a.Method, req)
	if part, ok := resp.(interface{ GetIncomplete() bool }); ok && part.GetIncomplete() {
		return fsm.Errorf(fsm.Conflict, "only a part of the change was applied in time: request it again for the rest")
	}
	return err
}

// authorOf returns the client that made a request, with the grants that it had then.
func authorOf(stored *pb.StoredApproval) (*access.Principal, error) {
	author := &access.Principal{Name: stored.Approval.Principal, Person: stored.Approval.Person}
	for _, text := range stored.Change.Grants {
		g, err := access.ParseGrant(text)
		if err != nil {
			return nil, err
		}
		author.Grants = append(author.Grants, g)
	}
	return author, nil
}

// hasDecision reports whether this node's copy of the catalog shows the request as Applying.
func (s service) hasDecision(id uint64) bool {
	view := s.Node.CatalogView()
	defer view.Close()
	a, _ := state.Find(fsm.ViewOf(view, state.TypeID, 0), id)
	return a.GetState() == state.Applying
}
