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

// Approvals manages protections and approval requests. A protection makes changes to a flag or policy wait for a second person.
type Approvals struct {
	c   *conn.Conn
	api pb.ApprovalsClient
}

// New returns the approvals API for a connection. Applications use client.Client.Approvals instead.
func New(c *conn.Conn) *Approvals { return &Approvals{c, pb.NewApprovalsClient(c)} }

// Protect protects a name, or a prefix followed by *. kind is flag, policy, envoy or session-policy.
func (a *Approvals) Protect(ctx context.Context, kind, pattern string) error {
	_, err := conn.Call(ctx, a.c, conn.Idempotent, a.api.Protect, &Protection{Kind: kind, Pattern: pattern})
	return err
}

// Unprotect requests the removal of a protection. If the request was stored, the error is client.ErrApprovalRequired.
func (a *Approvals) Unprotect(ctx context.Context, kind, pattern string) error {
	_, err := conn.Call(ctx, a.c, conn.Idempotent, a.api.Unprotect, &Protection{Kind: kind, Pattern: pattern})
	return err
}

// Protections returns the protections of names that the caller may read.
func (a *Approvals) Protections(ctx context.Context) ([]*Protection, error) {
	resp, err := conn.Call(ctx, a.c, conn.ReadOnly, a.api.ListProtections, &pb.ListProtectionsRequest{})
	return resp.GetProtections(), err
}

// List returns the requests in a state such as "pending", or all requests if state is "". Their Differences are not set; see Get.
func (a *Approvals) List(ctx context.Context, state string) ([]*Approval, error) {
	resp, err := conn.Call(ctx, a.c, conn.ReadOnly, a.api.ListApprovals, &pb.ListApprovalsRequest{State: state})
	return resp.GetApprovals(), err
}

// Get returns a request with its differences.
func (a *Approvals) Get(ctx context.Context, id uint64) (*Approval, error) {
	return conn.Call(ctx, a.c, conn.ReadOnly, a.api.GetApproval, &pb.ApprovalRef{Id: id})
}

// Approve applies another person's request. It returns client.ErrConflict if the target has changed since.
func (a *Approvals) Approve(ctx context.Context, id uint64, reason string) (*Approval, error) {
	return conn.Call(ctx, a.c, conn.NotIdempotent, a.api.Approve, &pb.Decision{Id: id, Reason: reason})
}

// Reject closes a request without applying it.
func (a *Approvals) Reject(ctx context.Context, id uint64, reason string) (*Approval, error) {
	return conn.Call(ctx, a.c, conn.NotIdempotent, a.api.Reject, &pb.Decision{Id: id, Reason: reason})
}
