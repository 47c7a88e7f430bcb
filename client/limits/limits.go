// Package limits enforces rate limits and quotas across all processes of a service. Get a [Service] from client.Client.Limits.
//
// A policy says how many tokens a client may take in a window of time. Create it once, assign it to clients, and check each request:
//
//	_, err := c.Limits().CreatePolicy(ctx, "api", limits.PolicyConfig{Limit: 100, Window: time.Minute})
//	err = c.Limits().Assign(ctx, "api", []string{limits.Everyone}, nil)
//
//	d, err := c.Limits().Check(ctx, limits.Request{Client: "alice"})
//	if err == nil && !d.Allowed {
//		// reject the request, and tell the client to wait for d.RetryAfter
//	}
//
// A denied request is not an error. A request to which no policy applies is allowed.
//
// # Guarantees
//
// All processes together never exceed a limit, and the SDK's retries never take tokens twice. The one exception is [Service.Async]
// during an outage, when the policy's [OnUnavailable] setting decides. If a check fails, [IsOutage] tells whether it is reasonable to
// allow the request anyway.
//
// # Choosing a call
//
// [Service.Check] decides with one round trip to the cluster. [Service.Async] avoids most round trips by leasing tokens in advance. For
// work whose cost is known only afterwards, use [Service.Reserve] or [Service.Record]. Packages httplimit and grpclimit provide
// middleware for servers.
package limits

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/apierror"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/lease"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
)

// Service checks rate limits and manages their policies. It is safe for concurrent use.
type Service struct {
	c        *conn.Conn
	policies limitspb.PoliciesClient
	leases   *lease.Table[lease.Key]
}

// New returns the service for the result of client.Client.Conn. Applications call client.Client.Limits instead.
func New(cc grpc.ClientConnInterface) *Service {
	c := conn.Of(cc)
	s := &Service{c: c, policies: limitspb.NewPoliciesClient(c.Retrying())}

	s.leases = lease.New(s.requestLease, lease.Key.Hash)
	c.BeforeClose(s.leases.Close)
	c.OnSkip(s.leases.Flush)
	return s
}

// Request describes a request to check. The policies in the cluster decide which limits apply to it.
type Request struct {
	// At least one of these fields is required. The [Scope] of a policy selects those by which it counts.
	//
	// A value that is longer than 512 bytes or not valid UTF-8 is not rejected, which could let a client bypass a limit. It is
	// replaced by its prefix and a hash instead.
	Client, APIKey, Resource, IP, Region string
	// Weight is the number of tokens to take. 0 means 1. To check without taking tokens, use Peek.
	Weight uint32
	// Policies are the ids or names of policies to apply instead of the matching ones. They need no assignment. An unknown policy is a
	// client.ErrNotFound, and a policy whose Scope needs a field that is empty here is a client.ErrInvalid.
	Policies []string
}

// Decision is the result of a check.
type Decision struct {
	Allowed bool
	// Remaining is the smallest remaining quota of all limits that applied, or Unlimited if none applied.
	Remaining uint32
	// ResetAt is when the full quota of Policy is available again.
	ResetAt time.Time
	// RetryAfter is how long to wait after a denial. It is negative if waiting does not help.
	RetryAfter time.Duration
	// Policy is the id of the policy that determined the decision. It is empty if no policy applied.
	Policy string
	// Limits contains the state of each limit that applied. It is empty if the decision was made from leased tokens.
	Limits []State
	// ReleaseToken frees the slots of concurrency limits; see Release. It is empty if no such limit applied.
	ReleaseToken string
	// Fallback is set if the cluster was unreachable and the policy's OnUnavailable setting decided.
	Fallback bool
}

// Unlimited is Decision.Remaining when no policy applies.
const Unlimited = 1<<32 - 1

// State is the state of one limit.
type State struct {
	PolicyID, PolicyName string
	Scope                Scope
	// Limit, Remaining and Used are numbers of tokens. If the policy blocks the client, Limit is 0 and ResetAt is the zero
	// time.
	Limit, Remaining, Used uint32
	Window                 time.Duration
	// ResetAt is when the full quota is available again.
	ResetAt time.Time
	// RetryAfter is how long to wait if Denied is set. It is negative if waiting does not help.
	RetryAfter time.Duration
	// Denied is set if this limit had too few tokens. Shadow is set if the policy only reports denials and does not
	// enforce them.
	Denied, Shadow bool
	// Calendar is empty unless the window follows the calendar.
	Calendar Calendar
	// Concurrency is set if the limit is on concurrent requests.
	Concurrency bool
}

// Wire identifiers of the data type and its methods; see holdfast.v1.Op.
const (
	typeID        = 1
	methodCheck   = 1
	methodReset   = 2
	methodReserve = 3
	methodCommit  = 4
	methodRefund  = 5
	methodRelease = 6
	methodLease   = 7
	methodRecord  = 8
	methodPeek    = 64
	methodStatus  = 65
)

// normalize converts the request's values to their canonical form. Call it before routingKey, so that all spellings of a
// value are routed to the same shard.
func (req *Request) normalize() error {
	req.Client = subject.Client(req.Client)
	req.APIKey = subject.Normalize(req.APIKey)
	req.Region = subject.Normalize(req.Region)
	req.Resource = subject.Normalize(req.Resource)

	if req.IP == "" {
		return nil
	}

	ip, err := subject.Address(req.IP)
	if err != nil {
		return fmt.Errorf("%w: ip: %w", conn.ErrInvalid, err)
	}

	req.IP = ip
	return nil
}

func (req *Request) toProto() *limitspb.CheckRequest {
	m := &limitspb.CheckRequest{
		ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region,
		Policies: req.Policies,
	}
	if req.Weight > 1 {
		m.Weight = &req.Weight
	}
	return m
}

// routingKey returns the key that selects the request's shard. All limits of a client are on one shard.
func (req *Request) routingKey() string {
	switch {
	case req.Client != "":
		return "client:" + req.Client
	case req.APIKey != "":
		return "api_key:" + req.APIKey
	case req.IP != "":
		return "ip:" + req.IP
	case req.Region != "":
		return "region:" + req.Region
	}
	return "resource:" + req.Resource
}

// call executes an operation on the shard of a routing key.
func (s *Service) call(ctx context.Context, key string, method uint32, req, resp proto.Message) error {
	return s.c.ExecuteInto(ctx, s.c.ShardOf(key), conn.Op{Type: typeID, Number: method}, req, resp)
}

// Check takes tokens from all limits that apply to the request. If one of them denies the request, it takes none. Check
// returns when the decision is on disk on a majority of the shard's nodes. Retries never take tokens twice.
func (s *Service) Check(ctx context.Context, req Request) (Decision, error) {
	return s.decide(ctx, &req, methodCheck)
}

// Peek returns what Check would return, but takes no tokens.
func (s *Service) Peek(ctx context.Context, req Request) (Decision, error) {
	return s.decide(ctx, &req, methodPeek)
}

func (s *Service) decide(ctx context.Context, req *Request, method uint32) (Decision, error) {
	if err := req.normalize(); err != nil {
		return Decision{}, err
	}

	// The response can go back to the pool: the Decision keeps only strings, which point into the frame's buffer.
	resp := limitspb.CheckResponseFromVTPool()
	defer resp.ReturnToVTPool()

	if err := s.call(ctx, req.routingKey(), method, req.toProto(), resp); err != nil {
		return Decision{}, err
	}
	return decisionFromProto(resp), nil
}

// Async is a faster Check for clients with a high request rate. The SDK leases tokens in advance, decides locally without
// a round trip, and renews the lease in the background. A call waits for the cluster only if it is the first for its
// client or no leased tokens are left. All processes together never exceed the limit. For limits that cannot be leased,
// Async behaves like Check.
//
// If the cluster is unreachable, the policy's OnUnavailable setting decides and Decision.Fallback is set. That requires
// an earlier successful call for the same request. Errors that are not an outage, such as a revoked key, are returned; see [IsOutage].
func (s *Service) Async(ctx context.Context, req Request) (Decision, error) {
	if len(req.Policies) > 0 {
		return s.Check(ctx, req)
	}
	if err := req.normalize(); err != nil {
		return Decision{}, err
	}

	key := lease.Key{Client: req.Client, APIKey: req.APIKey, Resource: req.Resource, IP: req.IP, Region: req.Region}
	d, err := s.leases.Take(ctx, key, max(req.Weight, 1))
	if err == lease.ErrNotLeasable { //nolint:errorlint // never wrapped, and this path is hot
		decision, err := s.Check(ctx, req)

		// During an outage, use the fallback from the last lease response, if there was one.
		hasFallback := false
		if ctx.Err() == nil && fallbackApplies(err) {
			d, hasFallback = s.leases.TakeFallback(key, max(req.Weight, 1))
		}
		if !hasFallback {
			return decision, err
		}
	} else if err != nil {
		return Decision{}, leaseError(ctx, err)
	}

	return Decision{Allowed: d.Allowed, Remaining: d.Remaining, RetryAfter: d.RetryAfter, Fallback: d.Fallback}, nil
}

// leaseError converts an error from waiting for a lease to an SDK error. No tokens were taken for the request.
func leaseError(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return fmt.Errorf("%w: %w", conn.ErrUnavailable, err)
	case errors.Is(err, context.Canceled): // the caller did not cancel, so the client was closed
		return conn.ErrClosed
	}
	return err
}

// singlePolicy returns the only element of Policies, or "" if there is none.
func (req *Request) singlePolicy() (string, error) {
	switch len(req.Policies) {
	case 0:
		return "", nil
	case 1:
		return req.Policies[0], nil
	}
	return "", fmt.Errorf("%w: at most one policy is allowed here", conn.ErrInvalid)
}

// Status is the result of [Service.GetStatus].
type Status struct {
	// Limits contains the state of each limit that applies. It is empty if none does.
	Limits []State
}

// GetStatus returns the state of the limits that apply to the request, and takes no tokens. req.Policies may name one policy, which
// then is the only one that applies.
func (s *Service) GetStatus(ctx context.Context, req Request) (*Status, error) {
	if err := req.normalize(); err != nil {
		return nil, err
	}

	policy, err := req.singlePolicy()
	if err != nil {
		return nil, err
	}

	m := &limitspb.LimitStatusRequest{
		ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region,
		PolicyId: policy,
	}
	var resp limitspb.LimitStatusResponse
	if err := s.call(ctx, req.routingKey(), methodStatus, m, &resp); err != nil {
		return nil, err
	}
	return &Status{Limits: statesFromProto(resp.Policies)}, nil
}

// Reset restores the full quota of the limits that apply to the request, or only of the policy in req.Policies. A request that sets
// only Client resets all limits of that client. Reset returns the number of limits that were reset.
func (s *Service) Reset(ctx context.Context, req Request) (int, error) {
	if err := req.normalize(); err != nil {
		return 0, err
	}

	policy, err := req.singlePolicy()
	if err != nil {
		return 0, err
	}

	m := &limitspb.LimitResetRequest{
		ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region,
		PolicyId: policy,
	}
	var resp limitspb.LimitResetResponse
	if err := s.call(ctx, req.routingKey(), methodReset, m, &resp); err != nil {
		return 0, err
	}
	return int(resp.Reset_), nil
}

// Record charges tokens that were used without a check, for work whose cost is known only afterwards. It never denies:
// tokens beyond the limit become debt, which reduces the quota of later checks. A negative number refunds tokens.
// req.Weight is ignored. Record returns the state of the limits that apply. Retries never charge twice.
func (s *Service) Record(ctx context.Context, req Request, tokens int32) ([]State, error) {
	if err := req.normalize(); err != nil {
		return nil, err
	}

	m := &limitspb.RecordRequest{
		ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region, Policies: req.Policies, Tokens: tokens,
	}

	var resp limitspb.RecordResponse
	if err := s.call(ctx, req.routingKey(), methodRecord, m, &resp); err != nil {
		return nil, err
	}
	return statesFromProto(resp.Limits), nil
}

// Reservation is a number of tokens that were taken in advance, for work whose cost is not known yet.
type Reservation struct {
	Decision
	// ID identifies the reservation in the cluster. It is empty if the reservation was denied or no limit applied.
	ID string
	// ExpiresAt is when the tokens are refunded, unless Commit or Refund is called first.
	ExpiresAt time.Time

	service *Service
	key     string
}

// ReserveOptions are the optional arguments of [Service.Reserve].
type ReserveOptions struct {
	// TTL is how long the reservation lasts, rounded up to seconds. The default is one minute, the maximum one hour.
	TTL time.Duration
}

// Reserve takes req.Weight tokens as an estimate, for work whose cost is not known yet. Call Commit when you know the
// cost, or Refund if the work was not done. Otherwise the tokens are refunded when the reservation expires.
func (s *Service) Reserve(ctx context.Context, req Request, opts *ReserveOptions) (*Reservation, error) {
	if err := req.normalize(); err != nil {
		return nil, err
	}

	opts = cmp.Or(opts, &ReserveOptions{})
	ttl, err := conn.CeilSeconds("TTL", opts.TTL)
	if err != nil {
		return nil, err
	}

	m := &limitspb.ReserveRequest{Check: req.toProto(), TtlSeconds: ttl}
	var resp limitspb.ReserveResponse
	if err := s.call(ctx, req.routingKey(), methodReserve, m, &resp); err != nil {
		return nil, err
	}

	return &Reservation{
		Decision: decisionFromProto(resp.Check), ID: resp.ReservationId, ExpiresAt: conn.TimeOf(resp.ExpiresAt),
		service: s, key: req.routingKey(),
	}, nil
}

// Commit replaces the estimate by the actual cost. Unused tokens are refunded. If the cost was higher than the
// estimate, the limit goes into debt.
func (r *Reservation) Commit(ctx context.Context, actual uint32) error {
	if r.holdsNothing() {
		return nil
	}
	var resp limitspb.CommitResponse
	return r.service.call(ctx, r.key, methodCommit, &limitspb.CommitRequest{ReservationId: r.ID, Actual: &actual}, &resp)
}

// Refund gives all reserved tokens back to the limits.
func (r *Reservation) Refund(ctx context.Context) error {
	if r.holdsNothing() {
		return nil
	}
	var resp limitspb.RefundResponse
	return r.service.call(ctx, r.key, methodRefund, &limitspb.RefundRequest{ReservationId: r.ID}, &resp)
}

// holdsNothing reports whether there is nothing to commit or refund, because no limit applied.
func (r *Reservation) holdsNothing() bool { return r.Allowed && r.ID == "" }

// Release frees the slots of concurrency limits that a check has taken. req is the request of that check, and token its
// Decision.ReleaseToken.
func (s *Service) Release(ctx context.Context, req Request, token string) error {
	if err := req.normalize(); err != nil {
		return err
	}
	var resp limitspb.ReleaseResponse
	return s.call(ctx, req.routingKey(), methodRelease, &limitspb.ReleaseRequest{ReleaseToken: token}, &resp)
}

// GetTop reports the clients that were denied most often in the last minutes, in the whole cluster. It does not include decisions
// that Async made locally. req may be nil; [limitspb.LimitTopRequest] describes the filters and the paging.
func (s *Service) GetTop(ctx context.Context, req *limitspb.LimitTopRequest) (*limitspb.LimitTopResponse, error) {
	return limitspb.NewLimitsClient(s.c.Retrying()).Top(ctx, cmp.Or(req, &limitspb.LimitTopRequest{}))
}

// IsOutage reports whether an error from a check means that the cluster is temporarily unable to decide. Other errors,
// such as a missing grant, persist until someone fixes the configuration. Fail open only on outages: failing open on a
// persistent error would disable rate limiting indefinitely.
func IsOutage(err error) bool {
	for _, permanent := range [...]error{conn.ErrInvalid, conn.ErrNotFound, conn.ErrConflict, conn.ErrUnauthenticated, conn.ErrPermission, conn.ErrHandshake} {
		if errors.Is(err, permanent) {
			return false
		}
	}
	return err != nil
}

func decisionFromProto(resp *limitspb.CheckResponse) Decision {
	return Decision{
		Allowed: resp.Allowed, Remaining: resp.RemainingQuota, ResetAt: conn.TimeOf(resp.ResetTime), RetryAfter: durationOf(resp.RetryAfter),
		Policy: resp.PolicyApplied, Limits: statesFromProto(resp.Limits), ReleaseToken: resp.ReleaseToken,
	}
}

func durationOf(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

func statesFromProto(rows []*limitspb.LimitState) []State {
	if len(rows) == 0 {
		return nil
	}

	list := make([]State, len(rows))
	for i, row := range rows {
		list[i] = State{
			PolicyID: row.PolicyId, PolicyName: row.PolicyName, Scope: Scope(row.Scope), Limit: row.Limit, Remaining: row.RemainingQuota,
			Used: row.CurrentUsage, Window: durationOf(row.Window), ResetAt: conn.TimeOf(row.ResetTime),
			RetryAfter: durationOf(row.RetryAfter), Denied: row.Denied, Shadow: row.Shadow,
			Calendar: Calendar(row.Calendar), Concurrency: row.Concurrency,
		}
	}
	return list
}

// fallbackModes maps a policy's OnUnavailable setting to the lease table's equivalent.
var fallbackModes = map[limitspb.OnUnavailable]lease.Mode{
	limitspb.OnUnavailable_ON_UNAVAILABLE_ALLOW: lease.Allow, limitspb.OnUnavailable_ON_UNAVAILABLE_DENY: lease.Deny,
	limitspb.OnUnavailable_ON_UNAVAILABLE_LOCAL: lease.Local,
}

// requestLease requests a lease of tokens. The same call gives the unused tokens of earlier leases back to the cluster.
func (s *Service) requestLease(ctx context.Context, k lease.Key, req lease.Request) (lease.Grant, error) {
	check := Request{Client: k.Client, APIKey: k.APIKey, Resource: k.Resource, IP: k.IP, Region: k.Region}
	var resp limitspb.LeaseResponse
	if err := s.call(ctx, check.routingKey(), methodLease, req.Message(k), &resp); err != nil {
		if IsOutage(err) {
			return lease.Grant{}, err
		}

		// The table treats any error as an outage, and would allow requests by the fallback for as long as the error persists. An
		// empty grant clears the fallback and makes Async call Check, which reports the error.
		return lease.Grant{}, nil
	}

	g := lease.Grant{
		ID: resp.LeaseId, Granted: resp.Granted, TTL: time.Duration(resp.ValidMs) * time.Millisecond, Leasable: resp.Leasable,
		Fallback: lease.Fallback{Mode: fallbackModes[resp.OnUnavailable]},
	}

	for _, limit := range resp.State.GetLimits() {
		if limit.Shadow {
			continue
		}
		if limit.Denied {
			g.RetryAfter = max(g.RetryAfter, durationOf(limit.RetryAfter))
		}

		// The local fallback enforces a single rate, so keep the lowest.
		if g.Fallback.Rate == 0 || float64(limit.Limit)/limit.Window < float64(g.Fallback.Rate)/g.Fallback.Window.Seconds() {
			g.Fallback.Rate = limit.Limit
			g.Fallback.Window = durationOf(limit.Window)
			g.Fallback.Burst = limit.Limit
		}
	}

	return g, nil
}

// fallbackApplies reports whether err is a failure to which a policy's OnUnavailable setting applies.
func fallbackApplies(err error) bool {
	if !IsOutage(err) { // a rejected credential can also be an ErrOutcomeUnknown, and a failed handshake is an ErrUnavailable
		return false
	}
	if r, ok := errors.AsType[*apierror.Error](err); ok && r.Reason == "DISK_FULL" {
		return true
	}
	return errors.Is(err, conn.ErrUnavailable) || errors.Is(err, conn.ErrOutcomeUnknown)
}
