// Package approvals protects flags and policies with a two-person rule. Get a [Service] from client.Client.Approvals.
//
//	err := c.Approvals().Protect(ctx, approvals.KindFlag, "shop/prod/*")
//
// A change to a protected flag or policy fails with client.ErrApprovalRequired and becomes a pending request. It takes effect only when
// a second person approves it:
//
//	for request, err := range c.Approvals().List(ctx, &approvals.ListOptions{State: approvals.StatePending}) { … }
//	request, err := c.Approvals().Approve(ctx, id, nil)
//
// Changes need a credential that belongs to a person, such as an API key with an owner. Requests are returned as
// [approvalspb.Approval]. Package audit shows who requested and approved each change.
package approvals

import (
	"cmp"
	"context"
	"iter"

	"google.golang.org/grpc"

	approvalspb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Kind is a kind of object that can be protected.
type Kind string

// The kinds of objects.
const (
	KindFlag          Kind = "flag"   // named PROJECT/ENV/KEY
	KindPolicy        Kind = "policy" // a rate limit policy
	KindEnvoy         Kind = "envoy"  // a domain of Envoy rate limits
	KindSessionPolicy Kind = "session-policy"
)

// State is the state of a request.
type State string

// The states of a request.
const (
	StatePending  State = "pending"
	StateApplying State = "applying"
	StateApplied  State = "applied"
	StateRejected State = "rejected"
	StateExpired  State = "expired"
	StateFailed   State = "failed"
	StateUnknown  State = "unknown" // the result of applying the change was lost
)

// Service manages protections and requests for approval. It is safe for concurrent use.
type Service struct{ api approvalspb.ApprovalsClient }

// New returns the service for the result of client.Client.Conn. Applications call client.Client.Approvals instead.
func New(cc grpc.ClientConnInterface) *Service {
	return &Service{api: approvalspb.NewApprovalsClient(conn.Of(cc).Retrying())}
}

// Protect requires approval for changes to the objects that match pattern, which is a name or a prefix followed by *.
func (s *Service) Protect(ctx context.Context, kind Kind, pattern string) error {
	_, err := s.api.Protect(ctx, &approvalspb.Protection{Kind: string(kind), Pattern: pattern})
	return err
}

// Unprotect requests the removal of a protection. The removal itself needs approval: the error client.ErrApprovalRequired means that
// the request is now pending.
func (s *Service) Unprotect(ctx context.Context, kind Kind, pattern string) error {
	_, err := s.api.Unprotect(ctx, &approvalspb.Protection{Kind: string(kind), Pattern: pattern})
	return err
}

// ListProtections yields the protections of the flags and policies that the client may read.
func (s *Service) ListProtections(ctx context.Context) iter.Seq2[*approvalspb.Protection, error] {
	return conn.Unpaginated(func() ([]*approvalspb.Protection, error) {
		resp, err := s.api.ListProtections(ctx, &approvalspb.ListProtectionsRequest{})
		return resp.GetProtections(), err
	})
}

// ListOptions are the optional arguments of [Service.List].
type ListOptions struct {
	// State selects the requests in one state.
	State State
}

// List yields requests, newest first. Their fields Request and Differences are not set; see [Service.Get].
func (s *Service) List(ctx context.Context, opts *ListOptions) iter.Seq2[*approvalspb.Approval, error] {
	state := cmp.Or(opts, &ListOptions{}).State
	return conn.Unpaginated(func() ([]*approvalspb.Approval, error) {
		resp, err := s.api.ListApprovals(ctx, &approvalspb.ListApprovalsRequest{State: string(state)})
		return resp.GetApprovals(), err
	})
}

// Get returns a request, including the Differences that it would apply. If there is none, the error is a client.ErrNotFound.
func (s *Service) Get(ctx context.Context, id uint64) (*approvalspb.Approval, error) {
	return s.api.GetApproval(ctx, &approvalspb.ApprovalRef{Id: id})
}

// DecisionOptions are the optional arguments of [Service.Approve] and [Service.Reject].
type DecisionOptions struct {
	// Reason is stored with the request.
	Reason string
}

// Approve applies another person's request. It returns client.ErrConflict if the flag or policy has changed since the request was made.
func (s *Service) Approve(ctx context.Context, id uint64, opts *DecisionOptions) (*approvalspb.Approval, error) {
	opts = cmp.Or(opts, &DecisionOptions{})
	return s.api.Approve(ctx, &approvalspb.Decision{Id: id, Reason: opts.Reason})
}

// Reject closes a request without applying it. Its author can use it to withdraw the request.
func (s *Service) Reject(ctx context.Context, id uint64, opts *DecisionOptions) (*approvalspb.Approval, error) {
	opts = cmp.Or(opts, &DecisionOptions{})
	return s.api.Reject(ctx, &approvalspb.Decision{Id: id, Reason: opts.Reason})
}
