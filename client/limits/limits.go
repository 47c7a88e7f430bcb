// Package limits checks rate limits. To use it, call client.Client.Limits.
package limits

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/lease"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/subject"
)

// Limits checks rate limits. It is safe for concurrent use.
type Limits struct {
	c      *conn.Conn
	leases *lease.Table[leaseKey]
}

// New is for package client. Programs call client.Client.Limits.
func New(c *conn.Conn) *Limits {
	l := &Limits{c: c}
	l.leases = lease.New(l.askLease, leaseKey.hash)
	return l
}

// Close returns unused leased tokens to the cluster. client.Client.Close calls it.
func (l *Limits) Close(ctx context.Context) { l.leases.Close(ctx) }

// Request describes a request to check. The policies in the cluster decide which limits apply to it.
type Request struct {
	// At least one of these fields is required. A value that is longer than 512 bytes or not valid UTF-8 is replaced by
	// its beginning and a hash, so that it cannot be used to bypass a limit.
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
	// Policy is the id of the policy that decided. It is empty if none applied.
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
	// Limit is 0 if the policy blocks the client. Then ResetAt is the zero time.
	Limit, Remaining, Used uint32
	Window                 time.Duration
	ResetAt                time.Time
	RetryAfter             time.Duration
	Denied, Shadow         bool
	// Calendar is minute, hour, day, week, month or year if the window follows the calendar.
	Calendar string
	// Concurrency is set if the limit is on concurrent requests.
	Concurrency bool
}

// The numbers of the data type and its methods in frames; see holdfast.v1.Op.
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

// fit normalizes the values of the request. Call it before key, because the same client must always have the same
// routing key.
func (q *Request) fit() error {
	q.Client, q.APIKey, q.Region, q.Resource = subject.Client(q.Client), subject.Fit(q.APIKey), subject.Fit(q.Region), subject.Fit(q.Resource)
	if q.IP == "" {
		return nil
	}

	ip, err := subject.Address(q.IP)
	if err != nil {
		return fmt.Errorf("%w: ip: %w", conn.ErrInvalid, err)
	}

	q.IP = ip
	return nil
}

func (q *Request) message() *pb.CheckRequest {
	m := &pb.CheckRequest{ClientId: q.Client, ApiKey: q.APIKey, Resource: q.Resource, Ip: q.IP, Region: q.Region, Policies: q.Policies}
	if q.Weight > 1 {
		m.Weight = &q.Weight
	}
	return m
}

// key returns the routing key of the request. All limits of a client are on one shard.
func (q *Request) key() string {
	switch {
	case q.Client != "":
		return "client:" + q.Client
	case q.APIKey != "":
		return "api_key:" + q.APIKey
	case q.IP != "":
		return "ip:" + q.IP
	case q.Region != "":
		return "region:" + q.Region
	}
	return "resource:" + q.Resource
}

// call executes an operation on the shard of a routing key.
func (l *Limits) call(ctx context.Context, key string, method uint32, q, r proto.Message) error {
	return l.c.ExecuteInto(ctx, l.c.ShardOf(key), conn.Op{Type: typeID, Number: method}, q, r)
}

// Check takes tokens from all limits that apply to the request. If one of them denies the request, it takes none. Check
// returns when the decision is on disk on a majority of the shard's nodes. Retries never take tokens twice.
func (l *Limits) Check(ctx context.Context, q Request) (Decision, error) {
	return l.decide(ctx, &q, methodCheck)
}

// Peek returns what Check would return, but takes no tokens.
func (l *Limits) Peek(ctx context.Context, q Request) (Decision, error) {
	return l.decide(ctx, &q, methodPeek)
}

func (l *Limits) decide(ctx context.Context, q *Request, method uint32) (Decision, error) {
	if err := q.fit(); err != nil {
		return Decision{}, err
	}

	r := pb.CheckResponseFromVTPool() // the decision keeps only strings from it, whose memory belongs to the frame
	defer r.ReturnToVTPool()

	if err := l.call(ctx, q.key(), method, q.message(), r); err != nil {
		return Decision{}, err
	}
	return decision(r), nil
}

// Async is a faster Check for busy clients. The SDK leases tokens in advance and decides locally, without a round trip.
// It fetches new tokens in the background. Only the first call for a client, and calls when no tokens are left, wait
// for the cluster. All programs that lease tokens never exceed the limit together. Limits that cannot be leased are
// checked as by Check.
//
// If the cluster is unreachable, the policy's on_unavailable setting decides and Decision.Fallback is set.
func (l *Limits) Async(ctx context.Context, q Request) (Decision, error) {
	if len(q.Policies) > 0 {
		return l.Check(ctx, q)
	}
	if err := q.fit(); err != nil {
		return Decision{}, err
	}

	key := leaseKey{q.Client, q.APIKey, q.Resource, q.IP, q.Region}
	d, err := l.leases.Take(ctx, key, max(q.Weight, 1))
	if err == lease.ErrNotLeasable { //nolint:errorlint // never wrapped, and this path is hot
		decision, err := l.Check(ctx, q)
		known := false
		if ctx.Err() == nil && cannotDecide(err) {
			d, known = l.leases.Unreachable(key, max(q.Weight, 1))
		}
		if !known {
			return decision, err
		}
	} else if err != nil {
		return Decision{}, leaseError(ctx, err)
	}

	return Decision{Allowed: d.Allowed, Remaining: d.Left, RetryAfter: d.Retry, Fallback: d.Fallback}, nil
}

// leaseError converts the error of a wait for a lease. The caller got no tokens.
func leaseError(ctx context.Context, err error) error {
	switch {
	case ctx.Err() != nil:
		return fmt.Errorf("%w: %w", conn.ErrUnavailable, err)
	case errors.Is(err, context.Canceled): // the caller did not cancel, so the client was closed
		return conn.ErrClosed
	}
	return err
}

// policy returns the only element of Policies, or "" if there is none.
func (q *Request) policy() (string, error) {
	switch len(q.Policies) {
	case 0:
		return "", nil
	case 1:
		return q.Policies[0], nil
	}
	return "", fmt.Errorf("%w: at most one policy is allowed here", conn.ErrInvalid)
}

// Status returns the state of the limits that apply to the request. If the request names a policy, only that policy
// applies.
func (l *Limits) Status(ctx context.Context, q Request) ([]State, error) {
	if err := q.fit(); err != nil {
		return nil, err
	}

	policy, err := q.policy()
	if err != nil {
		return nil, err
	}

	m := &pb.LimitStatusRequest{ClientId: q.Client, ApiKey: q.APIKey, Resource: q.Resource, Ip: q.IP, Region: q.Region, PolicyId: policy}
	var r pb.LimitStatusResponse
	if err := l.call(ctx, q.key(), methodStatus, m, &r); err != nil {
		return nil, err
	}
	return states(r.Policies), nil
}

// Reset restores the full quota of the limits that apply to the request, or of the policy that it names. A request with
// only a Client resets all counters of that client. Reset returns the number of limits that were reset.
func (l *Limits) Reset(ctx context.Context, q Request) (int, error) {
	if err := q.fit(); err != nil {
		return 0, err
	}

	policy, err := q.policy()
	if err != nil {
		return 0, err
	}

	m := &pb.LimitResetRequest{ClientId: q.Client, ApiKey: q.APIKey, Resource: q.Resource, Ip: q.IP, Region: q.Region, PolicyId: policy}
	var r pb.LimitResetResponse
	if err := l.call(ctx, q.key(), methodReset, m, &r); err != nil {
		return 0, err
	}
	return int(r.Reset_), nil
}

// Record charges tokens that were used without a check, for work whose cost is known only afterwards. It never denies:
// tokens beyond the limit are taken too, and later checks pay them off. A negative number returns tokens. q.Weight is
// ignored. Record returns the state of the limits that apply. Retries never charge twice.
func (l *Limits) Record(ctx context.Context, q Request, tokens int32) ([]State, error) {
	if err := q.fit(); err != nil {
		return nil, err
	}

	m := &pb.RecordRequest{
		ClientId: q.Client, ApiKey: q.APIKey, Resource: q.Resource, Ip: q.IP, Region: q.Region, Policies: q.Policies, Tokens: tokens,
	}

	var r pb.RecordResponse
	if err := l.call(ctx, q.key(), methodRecord, m, &r); err != nil {
		return nil, err
	}
	return states(r.Limits), nil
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

// Reserve takes q.Weight tokens as an estimate, for work whose cost is not known yet. Call Commit when you know the
// cost, or Refund if the work was not done. Otherwise the tokens are refunded after ttl. The default ttl is one minute,
// the maximum one hour.
func (l *Limits) Reserve(ctx context.Context, q Request, ttl time.Duration) (*Reservation, error) {
	if err := q.fit(); err != nil {
		return nil, err
	}

	m := &pb.ReserveRequest{Check: q.message(), TtlSeconds: uint32((ttl + time.Second - 1) / time.Second)}
	var r pb.ReserveResponse
	if err := l.call(ctx, q.key(), methodReserve, m, &r); err != nil {
		return nil, err
	}
	return &Reservation{Decision: decision(r.Check), ID: r.ReservationId, ExpiresAt: moment(r.ExpiresAt), l: l, key: q.key()}, nil
}

// Commit replaces the estimate by the actual cost. It returns unused tokens to the limit. If the cost was higher than the
// estimate, the limit goes into debt.
func (r *Reservation) Commit(ctx context.Context, actual uint32) error {
	if r.holdsNothing() {
		return nil
	}
	var answer pb.CommitResponse
	return r.l.call(ctx, r.key, methodCommit, &pb.CommitRequest{ReservationId: r.ID, Actual: &actual}, &answer)
}

// Refund returns all tokens of the reservation.
func (r *Reservation) Refund(ctx context.Context) error {
	if r.holdsNothing() {
		return nil
	}
	var answer pb.RefundResponse
	return r.l.call(ctx, r.key, methodRefund, &pb.RefundRequest{ReservationId: r.ID}, &answer)
}

// holdsNothing reports whether there is nothing to settle, because no limit applied.
func (r *Reservation) holdsNothing() bool { return r.Allowed && r.ID == "" }

// Release frees the slots of concurrency limits that a check has taken. q is the request of that check, and token its
// Decision.ReleaseToken.
func (l *Limits) Release(ctx context.Context, q Request, token string) error {
	if err := q.fit(); err != nil {
		return err
	}
	var answer pb.ReleaseResponse
	return l.call(ctx, q.key(), methodRelease, &pb.ReleaseRequest{ReleaseToken: token}, &answer)
}

// IsOutage reports whether an error of a check means that the cluster cannot decide at the moment. Other errors, such as a
// missing grant, last until a person acts. A service that lets requests pass after those has no limits any more.
func IsOutage(err error) bool {
	for _, lasting := range [...]error{conn.ErrInvalid, conn.ErrNotFound, conn.ErrConflict, conn.ErrUnauthenticated, conn.ErrPermission, conn.ErrHandshake} {
		if errors.Is(err, lasting) {
			return false
		}
	}
	return err != nil
}

func decision(r *pb.CheckResponse) Decision {
	return Decision{
		Allowed: r.Allowed, Remaining: r.RemainingQuota, ResetAt: moment(r.ResetTime), RetryAfter: duration(r.RetryAfter),
		Policy: r.PolicyApplied, Limits: states(r.Limits), ReleaseToken: r.ReleaseToken,
	}
}

// moment converts a timestamp. nil becomes the zero time.
func moment(t *timestamppb.Timestamp) time.Time {
	if t == nil {
		return time.Time{}
	}
	return t.AsTime()
}

func duration(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

func states(rows []*pb.LimitState) []State {
	if len(rows) == 0 {
		return nil
	}

	list := make([]State, len(rows))
	for i, r := range rows {
		list[i] = State{
			PolicyID: r.PolicyId, PolicyName: r.PolicyName, Scope: r.Scope, Limit: r.Limit, Remaining: r.RemainingQuota,
			Used: r.CurrentUsage, Window: duration(r.Window), ResetAt: moment(r.ResetTime),
			RetryAfter: duration(r.RetryAfter), Denied: r.Denied, Shadow: r.Shadow,
			Calendar: r.Calendar, Concurrency: r.Concurrency,
		}
	}
	return list
}

// leaseKey identifies what a lease is for.
type leaseKey struct{ client, apiKey, resource, ip, region string }

func (k leaseKey) hash() uint64 {
	h := xxh3.HashString(k.client)
	for _, s := range [...]string{k.apiKey, k.resource, k.ip, k.region} {
		if s != "" {
			h = h*31 + xxh3.HashString(s)
		}
	}
	return h
}

var fallbackModes = map[pb.OnUnavailable]lease.Mode{
	pb.OnUnavailable_ON_UNAVAILABLE_ALLOW: lease.Allow, pb.OnUnavailable_ON_UNAVAILABLE_DENY: lease.Deny,
	pb.OnUnavailable_ON_UNAVAILABLE_LOCAL: lease.Local,
}

// askLease requests a lease, and returns unused tokens of earlier leases with the same call.
func (l *Limits) askLease(ctx context.Context, k leaseKey, q lease.Request) (lease.Grant, error) {
	request := Request{Client: k.client, APIKey: k.apiKey, Resource: k.resource, IP: k.ip, Region: k.region}
	m := &pb.LeaseRequest{Check: request.message(), Want: q.Want, TtlMs: uint32(q.TTL.Milliseconds())}
	for _, r := range q.Returns {
		m.Returns = append(m.Returns, &pb.LeaseReturn{LeaseId: r.ID, Unused: r.Unused})
	}

	var r pb.LeaseResponse
	if err := l.call(ctx, request.key(), methodLease, m, &r); err != nil {
		return lease.Grant{}, err
	}

	g := lease.Grant{
		ID: r.LeaseId, Granted: r.Granted, Valid: time.Duration(r.ValidMs) * time.Millisecond, Leasable: r.Leasable,
		Fallback: lease.Fallback{Mode: fallbackModes[r.OnUnavailable]},
	}

	for _, s := range r.State.GetLimits() {
		if s.Shadow {
			continue
		}
		if s.Denied {
			g.Retry = max(g.Retry, duration(s.RetryAfter))
		}

		// While the cluster is unreachable, only the strictest limit applies.
		if g.Fallback.Rate == 0 || float64(s.Limit)/s.Window < float64(g.Fallback.Rate)/g.Fallback.Window.Seconds() {
			g.Fallback.Rate, g.Fallback.Window, g.Fallback.Burst = s.Limit, duration(s.Window), s.Limit
		}
	}

	return g, nil
}

// cannotDecide reports whether the failure mode of a policy applies after err.
func cannotDecide(err error) bool {
	if r, ok := errors.AsType[*conn.RejectedError](err); ok && r.Reason == "DISK_FULL" {
		return true
	}
	return errors.Is(err, conn.ErrUnavailable) || errors.Is(err, conn.ErrOutcomeUnknown)
}
