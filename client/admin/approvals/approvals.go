// Package approvals protects flags and policies with a two-person rule, and approves or rejects pending changes.
package approvals

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The responses. approvals.proto describes their fields.
type (
	Approval   = pb.Approval
	Protection = pb.Protection
)

// Approvals manages protections and approval requests. Changes to a protected flag or policy take effect only after a second person
// approves them.
type Approvals struct{ api pb.ApprovalsClient }

// New returns the approvals API for a connection. Applications use client.Client.Approvals instead.
func New(c *conn.Conn) *Approvals { return &Approvals{pb.NewApprovalsClient(c.Retrying())} }

// Protect requires approval for changes to the objects that match pattern, which is a name or a prefix followed by *. kind is flag,
// policy, envoy or session-policy.
func (a *Approvals) Protect(ctx context.Context, kind, pattern string) error {
	_, err := a.api.Protect(ctx, &Protection{Kind: kind, Pattern: pattern})
	return err
}

// Unprotect requests the removal of a protection. The removal itself needs approval: the error client.ErrApprovalRequired means that
// the request is now pending.
func (a *Approvals) Unprotect(ctx context.Context, kind, pattern string) error {
	_, err := a.api.Unprotect(ctx, &Protection{Kind: kind, Pattern: pattern})
	return err
}

// Protections returns the protections, limited to the flags and policies that the caller may read.
func (a *Approvals) Protections(ctx context.Context) ([]*Protection, error) {
	resp, err := a.api.ListProtections(ctx, &pb.ListProtectionsRequest{})
	return resp.GetProtections(), err
}

// List returns the requests in a state such as "pending", or all requests if state is "". Their Differences are not set; see Get.
func (a *Approvals) List(ctx context.Context, state string) ([]*Approval, error) {
	resp, err := a.api.ListApprovals(ctx, &pb.ListApprovalsRequest{State: state})
	return resp.GetApprovals(), err
}

// Get returns an approval request, including the Differences that it would apply.
func (a *Approvals) Get(ctx context.Context, id uint64) (*Approval, error) {
	return a.api.GetApproval(ctx, &pb.ApprovalRef{Id: id})
}

// Approve applies another person's request. It returns client.ErrConflict if the flag or policy has changed since the request was made.
func (a *Approvals) Approve(ctx context.Context, id uint64, reason string) (*Approval, error) {
	return a.api.Approve(ctx, &pb.Decision{Id: id, Reason: reason})
}

// Reject closes a request without applying it.
func (a *Approvals) Reject(ctx context.Context, id uint64, reason string) (*Approval, error) {
	return a.api.Reject(ctx, &pb.Decision{Id: id, Reason: reason})
}
