package sessions

import (
	"cmp"
	"context"
	"crypto/sha256"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// Validation is the result of Validate.
type Validation struct {
	Valid bool
	// Reason says why the token is not valid.
	Reason Reason
	// Session is the session of the token, or nil if the caller may not see it. Do not modify it: with MaxStale,
	// several callers share it.
	Session *Session
	// Age is the age of the result. It is 0 if the result comes from the cluster, and at most MaxStale if it comes from
	// the cache.
	Age time.Duration
}

// ValidateOption is an option of Validate. FromIP and OnDevice also apply to Refresh, Rotate and StepUp.
type ValidateOption struct {
	stale             time.Duration
	ip                string
	device            map[string]any
	withoutAttributes bool
}

// MaxStale allows Validate to return a cached result, without a round trip, if that result was known to be correct at some point
// within the last d.
//
// After a session has ended, this client may accept its tokens for at most d. Usually the time is much shorter, because
// the cluster notifies the client when sessions end; d is the worst case, reached if the connection is lost. A good value is half a
// second. Values below 50 ms save few round trips. Only valid tokens are cached.
//
// The client measures d with the machine's monotonic clock, which stops while the machine is suspended.
func MaxStale(d time.Duration) ValidateOption { return ValidateOption{stale: d} }

// FromIP sets the IP address from which the token was presented. This option is required for sessions with an IPBinding.
func FromIP(ip string) ValidateOption { return ValidateOption{ip: ip} }

// OnDevice sets the device on which the token was presented. This option is required for sessions with a DeviceBinding.
func OnDevice(device map[string]any) ValidateOption { return ValidateOption{device: device} }

// WithoutAttributes allows Validate to omit the session's attributes from the result, which is faster.
func WithoutAttributes() ValidateOption { return ValidateOption{withoutAttributes: true} }

// mergeOptions combines options into one.
func mergeOptions(options []ValidateOption) (o ValidateOption) {
	for i := range options {
		p := &options[i]
		o.stale = max(o.stale, p.stale)
		o.withoutAttributes = o.withoutAttributes || p.withoutAttributes
		o.ip = cmp.Or(p.ip, o.ip)
		if p.device != nil {
			o.device = p.device
		}
	}
	return o
}

// presentedFrom returns the IP address and the device that options set with FromIP and OnDevice.
func presentedFrom(options []ValidateOption) (ip string, device *structpb.Struct, err error) {
	o := mergeOptions(options)

	if err := checkFieldLengths(namedField{"ip", o.ip}); err != nil {
		return "", nil, err
	}

	device, err = deviceObject(o.device)
	return o.ip, device, err
}

// Validate reports whether an access token is valid, and returns its session. An invalid token is not an error: check
// Validation.Valid. A validation counts as a use of the session and restarts its idle timeout. Without MaxStale, the
// result is linearizable.
func (s *Sessions) Validate(ctx context.Context, token string, options ...ValidateOption) (Validation, error) {
	if err := s.c.CheckOnline(); err != nil { // until the client has connected, the cache cannot subscribe to a shard's events
		return Validation{}, err
	}

	o := mergeOptions(options)

	if o.stale <= 0 {
		t, err := parse(token, sessiontoken.Access)
		if err != nil {
			return Validation{Reason: ReasonMalformed}, nil //nolint:nilerr // a malformed token is a result, not an error
		}
		v, err := s.validateRemote(ctx, s.c.ShardAt(t.Session.Slot()), token, &o)
		return v.Validation, err
	}

	if len(token) > sessiontoken.MaxText {
		return Validation{Reason: ReasonMalformed}, nil
	}

	var text [sessiontoken.MaxText]byte // avoids a heap allocation for []byte(token)
	key := cacheKey(sha256.Sum256(text[:copy(text[:], token)]))
	if v, ok := s.cache.find(&key, &o); ok {
		return v, nil
	}
	return s.validateAndCache(ctx, token, o, key)
}

// validateAndCache validates a token on the cluster and caches the result.
func (s *Sessions) validateAndCache(ctx context.Context, token string, o ValidateOption, key cacheKey) (Validation, error) {
	t, err := parse(token, sessiontoken.Access)
	if err != nil {
		return Validation{Reason: ReasonMalformed}, nil //nolint:nilerr // a malformed token is a result, not an error
	}

	shard := s.c.ShardAt(t.Session.Slot())
	e := s.cache.begin(key, t.Session, shard, &o)
	v, err := s.validateRemote(ctx, shard, token, &o)
	if err != nil || !v.Valid || v.Session == nil || !s.cache.fill(e, &v) {
		e.feed.remove(e)
	}
	if err == nil && !v.Valid {
		s.cache.invalidate(&key)
	}

	return v.Validation, err
}

// remoteValidation is the result of a validation by the cluster.
type remoteValidation struct {
	Validation
	device []byte    // the presented device, encoded
	size   int       // size of the response in bytes
	at     time.Time // shard time of the validation
}

// validateRemote validates a token on the shard of its session.
func (s *Sessions) validateRemote(ctx context.Context, shard uint32, token string, o *ValidateOption) (v remoteValidation, err error) {
	if err = checkFieldLengths(namedField{"ip", o.ip}); err != nil {
		return remoteValidation{}, err
	}
	if v.device, err = encodedDevice(o.device); err != nil {
		return remoteValidation{}, err
	}

	req := &pb.PresentedToken{Token: token, Ip: o.ip, Device: v.device, WithoutAttributes: o.withoutAttributes}
	result, err := s.c.Execute(ctx, shard, conn.Op{Type: typeID, Number: methodValidate}, req)
	if err != nil {
		return remoteValidation{}, err
	}

	resp := pb.HeldValidationFromVTPool()
	defer resp.ReturnToVTPool()

	if err := result.Decode(resp); err != nil {
		return remoteValidation{}, err
	}

	v.Validation = Validation{Valid: resp.Valid, Reason: Reason(strings.Clone(resp.Reason))}
	if v.Session, err = session(resp.Session); err != nil {
		return remoteValidation{}, err
	}

	v.size, v.at = len(result.Response), result.Time()
	return v, nil
}
