// Package limits is the SDK for rate limits. Get a Limits from client.Client.Limits.
//
// Check decides on a request with one round trip to the cluster. Async avoids most round trips by leasing tokens in
// advance. For work whose cost is known only afterwards, use Record, or Reserve followed by Commit. A denied request is
// not an error: look at Decision.Allowed. Packages httplimit and grpclimit provide middleware.
//
// Each call is routed to a shard by the first of Client, APIKey, IP, Region and Resource that is set. The transport
// (internal/conn) batches concurrent calls into numbered frames and retries them across leader changes and splits. A shard
// executes each frame once, so a retry never takes tokens twice. The server side is in rpc/types/limits.
package limits

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/lease"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
)

// Limits checks rate limits. It is safe for concurrent use.
type Limits struct {
	c      *conn.Conn
	leases *lease.Table[lease.Key]
}

// New is used by package client. Applications call client.Client.Limits instead.
func New(c *conn.Conn) *Limits {
	l := &Limits{c: c}
	l.leases = lease.New(l.requestLease, lease.Key.Hash)
	return l
}

// Close gives unused leased tokens back to the cluster. client.Client.Close calls it.
func (l *Limits) Close(ctx context.Context) { l.leases.Close(ctx) }

// Request describes a request to check. The policies in the cluster decide which limits apply to it.
type Request struct {
	// At least one of these fields is required. A value that is longer than 512 bytes or not valid UTF-8 is not rejected, which could
	// let a client bypass a limit. It is replaced by its prefix and a hash instead.
	Client, APIKey, Resource, IP, Region string
	// Weight is the number of tokens to take. 0 means 1. To check without taking tokens, use Peek.
	Weight uint32
	// Policies are the ids or names of policies to apply instead of the matching ones.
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
	// Fallback is set if the cluster was unreachable and the policy's on_unavailable setting decided.
	Fallback bool
}

// Unlimited is Decision.Remaining when no policy applies.
const Unlimited = 1<<32 - 1

// State is the state of one limit.
type State struct {
	PolicyID, PolicyName, Scope string
	// Limit, Remaining and Used are numbers of tokens. If the policy blocks the client, Limit is 0 and ResetAt is the zero
	// time.
	Limit, Remaining, Used uint32
	Window                 time.Duration
	ResetAt                time.Time
	RetryAfter             time.Duration
	// Denied is set if this limit had too few tokens. Shadow is set if the policy only reports denials and does not
	// enforce them.
	Denied, Shadow bool
	// Calendar is minute, hour, day, week, month or year if the window follows the calendar.
	Calendar string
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

func (req *Request) toProto() *pb.CheckRequest {
	m := &pb.CheckRequest{ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region, Policies: req.Policies}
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
func (l *Limits) call(ctx context.Context, key string, method uint32, req, resp proto.Message) error {
	return l.c.ExecuteInto(ctx, l.c.ShardOf(key), conn.Op{Type: typeID, Number: method}, req, resp)
}

// Check takes tokens from all limits that apply to the request. If one of them denies the request, it takes none. Check
// returns when the decision is on disk on a majority of the shard's nodes. Retries never take tokens twice.
func (l *Limits) Check(ctx context.Context, req Request) (Decision, error) {
	return l.decide(ctx, &req, methodCheck)
}

// Peek returns what Check would return, but takes no tokens.
func (l *Limits) Peek(ctx context.Context, req Request) (Decision, error) {
	return l.decide(ctx, &req, methodPeek)
}

func (l *Limits) decide(ctx context.Context, req *Request, method uint32) (Decision, error) {
	if err := req.normalize(); err != nil {
		return Decision{}, err
	}

	// The response can go back to the pool: the Decision keeps only strings, which point into the frame's buffer.
	resp := pb.CheckResponseFromVTPool()
	defer resp.ReturnToVTPool()

	if err := l.call(ctx, req.routingKey(), method, req.toProto(), resp); err != nil {
		return Decision{}, err
	}
	return decisionFromProto(resp), nil
}

// Async is a faster Check for clients with a high request rate. The SDK leases tokens in advance, decides locally without
// a round trip, and renews the lease in the background. A call waits for the cluster only if it is the first for its
// client or no leased tokens are left. All processes together never exceed the limit. For limits that cannot be leased,
// Async behaves like Check.
//
// If the cluster is unreachable, the policy's on_unavailable setting decides and Decision.Fallback is set.
func (l *Limits) Async(ctx context.Context, req Request) (Decision, error) {
	if len(req.Policies) > 0 {
		return l.Check(ctx, req)
	}
	if err := req.normalize(); err != nil {
		return Decision{}, err
	}

	key := lease.Key{Client: req.Client, APIKey: req.APIKey, Resource: req.Resource, IP: req.IP, Region: req.Region}
	d, err := l.leases.Take(ctx, key, max(req.Weight, 1))
	if err == lease.ErrNotLeasable { //nolint:errorlint // never wrapped, and this path is hot
		decision, err := l.Check(ctx, req)

		// During an outage, use the fallback from the last lease response, if there was one.
		hasFallback := false
		if ctx.Err() == nil && fallbackApplies(err) {
			d, hasFallback = l.leases.TakeFallback(key, max(req.Weight, 1))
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

// Status returns the state of the limits that apply to the request. If req.Policies contains a policy, only that policy applies.
func (l *Limits) Status(ctx context.Context, req Request) ([]State, error) {
	if err := req.normalize(); err != nil {
		return nil, err
	}

	policy, err := req.singlePolicy()
	if err != nil {
		return nil, err
	}

	m := &pb.LimitStatusRequest{ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region, PolicyId: policy}
	var resp pb.LimitStatusResponse
	if err := l.call(ctx, req.routingKey(), methodStatus, m, &resp); err != nil {
		return nil, err
	}
	return statesFromProto(resp.Policies), nil
}

// Reset restores the full quota of the limits that apply to the request, or only of the policy in req.Policies. A request that sets
// only Client resets all limits of that client. Reset returns the number of limits that were reset.
func (l *Limits) Reset(ctx context.Context, req Request) (int, error) {
	if err := req.normalize(); err != nil {
		return 0, err
	}

	policy, err := req.singlePolicy()
	if err != nil {
		return 0, err
	}

	m := &pb.LimitResetRequest{ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region, PolicyId: policy}
	var resp pb.LimitResetResponse
	if err := l.call(ctx, req.routingKey(), methodReset, m, &resp); err != nil {
		return 0, err
	}
	return int(resp.Reset_), nil
}

// Record charges tokens that were used without a check, for work whose cost is known only afterwards. It never denies:
// tokens beyond the limit become debt, which reduces the quota of later checks. A negative number refunds tokens.
// req.Weight is ignored. Record returns the state of the limits that apply. Retries never charge twice.
func (l *Limits) Record(ctx context.Context, req Request, tokens int32) ([]State, error) {
	if err := req.normalize(); err != nil {
		return nil, err
	}

	m := &pb.RecordRequest{
		ClientId: req.Client, ApiKey: req.APIKey, Resource: req.Resource, Ip: req.IP, Region: req.Region, Policies: req.Policies, Tokens: tokens,
	}

	var resp pb.RecordResponse
	if err := l.call(ctx, req.routingKey(), methodRecord, m, &resp); err != nil {
		return nil, err
	}
	return statesFromProto(resp.Limits), nil
}

// Reservation is a number of tokens that were taken in advance, for work whose cost is not known yet.
type Reservation struct {
	Decision
	// ID identifies the reservation in the cluster. It is empty if the reservation was denied or no limit applied.
	ID        string
	ExpiresAt time.Time
	l         *Limits
	key       string
}

// Reserve takes req.Weight tokens as an estimate, for work whose cost is not known yet. Call Commit when you know the
// cost, or Refund if the work was not done. Otherwise the tokens are refunded after ttl. The default ttl is one minute,
// the maximum one hour.
func (l *Limits) Reserve(ctx context.Context, req Request, ttl time.Duration) (*Reservation, error) {
	if err := req.normalize(); err != nil {
		return nil, err
	}

	m := &pb.ReserveRequest{Check: req.toProto(), TtlSeconds: uint32((ttl + time.Second - 1) / time.Second)}
	var resp pb.ReserveResponse
	if err := l.call(ctx, req.routingKey(), methodReserve, m, &resp); err != nil {
		return nil, err
	}
	return &Reservation{Decision: decisionFromProto(resp.Check), ID: resp.ReservationId, ExpiresAt: conn.TimeOf(resp.ExpiresAt), l: l, key: req.routingKey()}, nil
}

// Commit replaces the estimate by the actual cost. Unused tokens are refunded. If the cost was higher than the
// estimate, the limit goes into debt.
func (r *Reservation) Commit(ctx context.Context, actual uint32) error {
	if r.holdsNothing() {
		return nil
	}
	var resp pb.CommitResponse
	return r.l.call(ctx, r.key, methodCommit, &pb.CommitRequest{ReservationId: r.ID, Actual: &actual}, &resp)
}

// Refund gives all reserved tokens back to the limits.
func (r *Reservation) Refund(ctx context.Context) error {
	if r.holdsNothing() {
		return nil
	}
	var resp pb.RefundResponse
	return r.l.call(ctx, r.key, methodRefund, &pb.RefundRequest{ReservationId: r.ID}, &resp)
}

// holdsNothing reports whether there is nothing to commit or refund, because no limit applied.
func (r *Reservation) holdsNothing() bool { return r.Allowed && r.ID == "" }

// Release frees the slots of concurrency limits that a check has taken. req is the request of that check, and token its
// Decision.ReleaseToken.
func (l *Limits) Release(ctx context.Context, req Request, token string) error {
	if err := req.normalize(); err != nil {
		return err
	}
	var resp pb.ReleaseResponse
	return l.call(ctx, req.routingKey(), methodRelease, &pb.ReleaseRequest{ReleaseToken: token}, &resp)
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

func decisionFromProto(resp *pb.CheckResponse) Decision {
	return Decision{
		Allowed: resp.Allowed, Remaining: resp.RemainingQuota, ResetAt: conn.TimeOf(resp.ResetTime), RetryAfter: durationOf(resp.RetryAfter),
		Policy: resp.PolicyApplied, Limits: statesFromProto(resp.Limits), ReleaseToken: resp.ReleaseToken,
	}
}

func durationOf(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

func statesFromProto(rows []*pb.LimitState) []State {
	if len(rows) == 0 {
		return nil
	}

	list := make([]State, len(rows))
	for i, row := range rows {
		list[i] = State{
			PolicyID: row.PolicyId, PolicyName: row.PolicyName, Scope: row.Scope, Limit: row.Limit, Remaining: row.RemainingQuota,
			Used: row.CurrentUsage, Window: durationOf(row.Window), ResetAt: conn.TimeOf(row.ResetTime),
			RetryAfter: durationOf(row.RetryAfter), Denied: row.Denied, Shadow: row.Shadow,
			Calendar: row.Calendar, Concurrency: row.Concurrency,
		}
	}
	return list
}

// fallbackModes maps a policy's on_unavailable setting to the lease table's equivalent.
var fallbackModes = map[pb.OnUnavailable]lease.Mode{
	pb.OnUnavailable_ON_UNAVAILABLE_ALLOW: lease.Allow, pb.OnUnavailable_ON_UNAVAILABLE_DENY: lease.Deny,
	pb.OnUnavailable_ON_UNAVAILABLE_LOCAL: lease.Local,
}

// requestLease requests a lease of tokens. The same call gives the unused tokens of earlier leases back to the cluster.
func (l *Limits) requestLease(ctx context.Context, k lease.Key, req lease.Request) (lease.Grant, error) {
	check := Request{Client: k.Client, APIKey: k.APIKey, Resource: k.Resource, IP: k.IP, Region: k.Region}
	var resp pb.LeaseResponse
	if err := l.call(ctx, check.routingKey(), methodLease, req.Message(k), &resp); err != nil {
		return lease.Grant{}, err
	}

	g := lease.Grant{
		ID: resp.LeaseId, Granted: resp.Granted, TTL: time.Duration(resp.ValidMs) * time.Millisecond, Leasable: resp.Leasable,
		Fallback: lease.Fallback{Mode: fallbackModes[resp.OnUnavailable]},
	}

	for _, s := range resp.State.GetLimits() {
		if s.Shadow {
			continue
		}
		if s.Denied {
			g.RetryAfter = max(g.RetryAfter, durationOf(s.RetryAfter))
		}

		// The local fallback enforces a single rate, so keep the lowest.
		if g.Fallback.Rate == 0 || float64(s.Limit)/s.Window < float64(g.Fallback.Rate)/g.Fallback.Window.Seconds() {
			g.Fallback.Rate = s.Limit
			g.Fallback.Window = durationOf(s.Window)
			g.Fallback.Burst = s.Limit
		}
	}

	return g, nil
}

// fallbackApplies reports whether err is a failure to which a policy's on_unavailable setting applies.
func fallbackApplies(err error) bool {
	if r, ok := errors.AsType[*conn.RejectedError](err); ok && r.Reason == "DISK_FULL" {
		return true
	}
	return errors.Is(err, conn.ErrUnavailable) || errors.Is(err, conn.ErrOutcomeUnknown)
}
