package limits

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Algorithm is the way in which a policy counts tokens.
type Algorithm string

// The algorithms.
const (
	// TokenBucket refills continuously, and allows bursts of up to PolicyConfig.Burst tokens.
	TokenBucket Algorithm = "token_bucket"
	// LeakyBucket spaces requests evenly.
	LeakyBucket Algorithm = "leaky_bucket"
	// FixedWindow restores the whole quota at the start of each window.
	FixedWindow Algorithm = "fixed_window"
	// SlidingWindow estimates the usage in the last window from the counts of two fixed windows.
	SlidingWindow Algorithm = "sliding_window"
	// SlidingLog counts the usage in the last window exactly.
	SlidingLog Algorithm = "sliding_log"
	// Concurrency limits the requests in progress. Each holds a slot until [Service.Release] is called or the window has passed.
	Concurrency Algorithm = "concurrency"
)

// Scope names the fields of a [Request] by which a policy counts: each value has a quota of its own. To count by several fields, join
// them with a plus sign, as in ScopeClient + "+" + ScopeResource.
type Scope string

// The scopes with one field.
const (
	ScopeClient   Scope = "client"
	ScopeAPIKey   Scope = "api_key"
	ScopeIP       Scope = "ip"
	ScopeRegion   Scope = "region"
	ScopeResource Scope = "resource"
)

// Calendar is a window that follows the calendar.
type Calendar string

// The calendar windows.
const (
	CalendarMinute Calendar = "minute"
	CalendarHour   Calendar = "hour"
	CalendarDay    Calendar = "day"
	CalendarWeek   Calendar = "week"
	CalendarMonth  Calendar = "month"
	CalendarYear   Calendar = "year"
)

// OnUnavailable says how [Service.Async] decides while the cluster is unreachable.
type OnUnavailable string

// The ways to decide during an outage.
const (
	// FailOpen allows all requests.
	FailOpen OnUnavailable = "allow"
	// FailClosed denies all requests.
	FailClosed OnUnavailable = "deny"
	// LimitLocally lets each process enforce the last known rate on its own.
	LimitLocally OnUnavailable = "local"
)

// PolicyConfig defines a policy. Limit and Window are required.
type PolicyConfig struct {
	// Limit is the number of tokens per window, 1 to 1,000,000,000. For Concurrency, it is the number of slots. The maximum for
	// SlidingLog and Concurrency is 10,000.
	Limit uint32
	// Window is the length of the window, at most 366 days. For Concurrency, it is how long a request can hold
	// its slot. Leave it out if Calendar is set.
	Window time.Duration
	// Algorithm is TokenBucket by default.
	Algorithm Algorithm
	// Burst is the number of tokens that can be taken at once. It is only for TokenBucket, where the default is Limit, and
	// LeakyBucket, where it is 1.
	Burst uint32
	// Calendar replaces Window. It requires the algorithm FixedWindow.
	Calendar Calendar
	// TimeZone is the time zone of a calendar day, week, month or year, such as Europe/Zurich. The default is UTC.
	TimeZone string

	// Scope is ScopeClient by default.
	Scope Scope
	// Resource restricts the policy to one value of Request.Resource, or to a prefix if it ends in *.
	Resource string
	// Priority selects among matching policies with the same scope: only those with the highest priority apply.
	Priority int32

	// Disabled keeps the policy from applying to any request.
	Disabled bool
	// Shadow makes the policy count and report denials without enforcing them.
	Shadow bool
	// RolloutPercent restricts the policy to a stable share of the clients, 0 to 100. The default is 100.
	RolloutPercent *uint32
	// OnUnavailable is LimitLocally by default.
	OnUnavailable OnUnavailable
	// Description is free text of at most 1024 bytes.
	Description string
}

// Policy is a stored policy. Its PolicyConfig has the defaults filled in.
type Policy struct {
	PolicyConfig
	// ID stays the same when the policy is renamed. Calls accept it in place of the name.
	ID   string
	Name string
	// Revision is the number of the last change, counted from 1.
	Revision             uint32
	CreatedAt, UpdatedAt time.Time
}

// CreatePolicy adds a policy. It applies to the clients that [Service.Assign] assigns to it, and to requests that name it in
// Request.Policies. A name has 1 to 128 letters, digits and characters of "._-:/". If it is taken, the error is a client.ErrConflict.
// A service that creates its policy at startup can ignore that error; the existing policy keeps its settings, even if config differs.
//
// Like all changes to policies and assignments, it requires the admin role, and returns when all live nodes have applied the change,
// or after two seconds.
func (s *Service) CreatePolicy(ctx context.Context, name string, config PolicyConfig) (*Policy, error) {
	return policyResult(s.policies.CreatePolicy(ctx, config.toProto(name)))
}

// GetPolicy returns a policy. If there is none of that name, the error is a client.ErrNotFound.
func (s *Service) GetPolicy(ctx context.Context, name string) (*Policy, error) {
	return policyResult(s.policies.GetPolicy(ctx, &limitspb.GetPolicyRequest{PolicyId: name}))
}

// ListPolicies yields all policies, oldest first.
func (s *Service) ListPolicies(ctx context.Context) iter.Seq2[*Policy, error] {
	all := conn.Pages("", func(token string) ([]*limitspb.Policy, string, error) {
		resp, err := s.policies.ListPolicies(ctx, &limitspb.ListPoliciesRequest{PageToken: token})
		return resp.GetPolicies(), resp.GetNextPageToken(), err
	})
	return conn.Convert(all, policyFromProto)
}

// UpdatePolicyOptions are the changes that [Service.UpdatePolicy] makes. A nil field stays unchanged. [PolicyConfig] describes the fields.
type UpdatePolicyOptions struct {
	// Name renames the policy.
	Name           *string
	Limit          *uint32
	Window         *time.Duration
	Algorithm      *Algorithm
	Burst          *uint32
	Calendar       *Calendar
	TimeZone       *string
	Scope          *Scope
	Resource       *string
	Priority       *int32
	Disabled       *bool
	Shadow         *bool
	RolloutPercent *uint32
	OnUnavailable  *OnUnavailable
	Description    *string

	// IfRevision makes the call fail with client.ErrConflict unless the policy has this revision.
	IfRevision *uint32
}

// UpdatePolicy changes the given fields of a policy. If there is none of that name, the error is a client.ErrNotFound.
func (s *Service) UpdatePolicy(ctx context.Context, name string, opts *UpdatePolicyOptions) (*Policy, error) {
	opts = cmp.Or(opts, &UpdatePolicyOptions{})
	if opts.IfRevision != nil && *opts.IfRevision == 0 { // the cluster would take 0 for no condition
		return nil, fmt.Errorf("%w: no policy has the revision 0", conn.ErrConflict)
	}
	return policyResult(s.policies.UpdatePolicy(ctx, opts.toProto(name)))
}

// DeletePolicy removes a policy and its assignments. If there is none of that name, the error is a client.ErrNotFound. If it has more
// than 10,000 clients, unassign them first.
func (s *Service) DeletePolicy(ctx context.Context, name string) error {
	_, err := s.policies.DeletePolicy(ctx, &limitspb.DeletePolicyRequest{PolicyId: name})
	return err
}

// Everyone stands for all clients in [Service.Assign] and [Service.Unassign]. Each client still has a quota of its own.
const Everyone = "*"

// AssignOptions are the optional arguments of [Service.Assign]. Blocked and Unlimited exclude each other, and also Limit and Burst.
type AssignOptions struct {
	// Field is the field of a [Request] that the names are compared with: ScopeClient or, if the policy does not count by client, one of
	// ScopeAPIKey, ScopeRegion and ScopeResource that it counts by. The default is the first of these three in the policy's scope, and
	// otherwise ScopeClient.
	Field Scope
	// Limit, Burst and Priority replace the policy's values for these clients.
	Limit, Burst uint32
	Priority     *int32
	// Blocked denies every request of these clients to which the policy applies.
	Blocked bool
	// Unlimited exempts these clients from the policy.
	Unlimited bool
	// From and Until are when the assignment begins and ends. By default, it begins now and never ends.
	From, Until time.Time
}

// Assign applies a policy to 1 to 1000 clients, and replaces their earlier assignments to it. A client is a value of the field in
// [AssignOptions], [Everyone], or a network such as 192.0.2.0/24 if the policy counts by IP address. A client's own assignment takes
// precedence over that of Everyone. The cluster stores and lists an API key only as its hash.
//
// If some clients are invalid, the others are still assigned, and the error is a client.ErrInvalid.
func (s *Service) Assign(ctx context.Context, policy string, clients []string, opts *AssignOptions) error {
	opts = cmp.Or(opts, &AssignOptions{})
	req := &limitspb.AssignClientsRequest{
		PolicyId: policy, ClientIds: clients, Field: string(opts.Field),
		Priority: opts.Priority, Blocked: opts.Blocked, Unlimited: opts.Unlimited,
		EffectiveFrom: conn.Timestamp(opts.From), EffectiveTo: conn.Timestamp(opts.Until),
	}
	if opts.Limit != 0 {
		req.OverrideRateLimit = new(opts.Limit)
	}
	if opts.Burst != 0 {
		req.OverrideBurstCapacity = new(opts.Burst)
	}

	resp, err := s.policies.AssignClients(ctx, req)
	if err != nil {
		return err
	}
	return rejectedClientsError(resp.Rejected)
}

// Unassign removes the assignments of 1 to 1000 clients to a policy. A client that has none is not an error. If some clients are
// invalid, the others are still unassigned, and the error is a client.ErrInvalid.
func (s *Service) Unassign(ctx context.Context, policy string, clients []string) error {
	resp, err := s.policies.UnassignClients(ctx, &limitspb.UnassignClientsRequest{PolicyId: policy, ClientIds: clients})
	if err != nil {
		return err
	}
	return rejectedClientsError(resp.Rejected)
}

// rejectedClientsError returns an error if the cluster skipped any clients.
func rejectedClientsError(rejected []*limitspb.RejectedClient) error {
	if len(rejected) == 0 {
		return nil
	}

	first := rejected[0]
	return fmt.Errorf("%w: skipped %d of the clients, the first at index %d: %s", conn.ErrInvalid, len(rejected), first.Index, first.Reason)
}

func (config *PolicyConfig) toProto(name string) *limitspb.CreatePolicyRequest {
	req := &limitspb.CreatePolicyRequest{
		Name: name, Description: config.Description,
		RateLimit: config.Limit, TimeWindow: conn.FloatSeconds(config.Window), Algorithm: string(config.Algorithm), BurstCapacity: config.Burst,
		Calendar: string(config.Calendar), TimeZone: config.TimeZone,
		Scope: string(config.Scope), Resource: config.Resource, Priority: config.Priority,
		Shadow: config.Shadow, RolloutPercent: config.RolloutPercent, OnUnavailable: string(config.OnUnavailable),
	}
	if config.Disabled {
		req.Active = new(false)
	}
	return req
}

func (o *UpdatePolicyOptions) toProto(name string) *limitspb.UpdatePolicyRequest {
	req := &limitspb.UpdatePolicyRequest{
		PolicyId: name, Name: o.Name, Description: o.Description,
		RateLimit: o.Limit, Algorithm: (*string)(o.Algorithm), BurstCapacity: o.Burst,
		Calendar: (*string)(o.Calendar), TimeZone: o.TimeZone,
		Scope: (*string)(o.Scope), Resource: o.Resource, Priority: o.Priority,
		Shadow: o.Shadow, RolloutPercent: o.RolloutPercent, OnUnavailable: (*string)(o.OnUnavailable),
	}
	if o.IfRevision != nil {
		req.ExpectedRevision = *o.IfRevision
	}
	if o.Window != nil {
		req.TimeWindow = new(conn.FloatSeconds(*o.Window))
	}
	if o.Disabled != nil {
		req.Active = new(!*o.Disabled)
	}
	return req
}

func policyResult(p *limitspb.Policy, err error) (*Policy, error) {
	if err != nil {
		return nil, err
	}
	return policyFromProto(p), nil
}

func policyFromProto(p *limitspb.Policy) *Policy {
	// A float64 cannot hold a long window to the nanosecond, and CreatePolicy must accept the result.
	window := conn.Seconds(p.TimeWindow).Round(time.Millisecond)

	return &Policy{
		PolicyConfig: PolicyConfig{
			Limit: p.RateLimit, Window: window, Algorithm: Algorithm(p.Algorithm), Burst: p.BurstCapacity,
			Calendar: Calendar(p.Calendar), TimeZone: p.TimeZone,
			Scope: Scope(p.Scope), Resource: p.Resource, Priority: p.Priority,
			Disabled: !p.Active, Shadow: p.Shadow, RolloutPercent: new(p.RolloutPercent),
			OnUnavailable: OnUnavailable(p.OnUnavailable), Description: p.Description,
		},
		ID: p.PolicyId, Name: p.Name, Revision: p.Revision,
		CreatedAt: conn.TimeOf(p.CreatedAt), UpdatedAt: conn.TimeOf(p.UpdatedAt),
	}
}
