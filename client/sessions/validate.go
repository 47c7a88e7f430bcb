package sessions

import (
	"context"
	"crypto/sha256"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
)

// Validation is the result of [Service.Validate].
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

// ValidateOptions are the options of [Service.Validate].
type ValidateOptions struct {
	// MaxStale allows a cached result, without a round trip, if that result was known to be correct at some point within the last
	// MaxStale. By default, every call asks the cluster.
	//
	// After a session has ended, this client may accept its tokens for at most MaxStale. Usually the time is much shorter, because
	// the cluster notifies the client when sessions end; the worst case is reached if the connection is lost. A good value is half a
	// second. Values below 50 ms save few round trips. Only valid tokens are cached.
	//
	// The client measures MaxStale with the machine's monotonic clock, which stops while the machine is suspended.
	MaxStale time.Duration
	// IP is the address from which the token was presented. It is required for sessions with an IP binding.
	IP string
	// Device is the device on which the token was presented; see [CreateOptions.Device]. It is required for sessions with a device
	// binding.
	Device map[string]any
	// WithoutAttributes allows the result to omit the session's attributes, which is faster.
	WithoutAttributes bool
}

// Validate reports whether an access token is valid, and returns its session. An invalid token is not an error: check
// Validation.Valid. A validation counts as a use of the session and restarts its idle timeout. Without MaxStale, the
// result is linearizable.
func (s *Service) Validate(ctx context.Context, token string, opts *ValidateOptions) (Validation, error) {
	if err := s.c.CheckOnline(); err != nil { // until the client has connected, the cache cannot subscribe to a shard's events
		return Validation{}, err
	}

	o := orZero(opts)
	if o.MaxStale <= 0 {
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
func (s *Service) validateAndCache(ctx context.Context, token string, o ValidateOptions, key cacheKey) (Validation, error) {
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
func (s *Service) validateRemote(ctx context.Context, shard uint32, token string, o *ValidateOptions) (v remoteValidation, err error) {
	if err = checkFieldLengths(namedField{"ip", o.IP}); err != nil {
		return remoteValidation{}, err
	}
	if v.device, err = encodedDevice(o.Device); err != nil {
		return remoteValidation{}, err
	}

	req := &pb.PresentedToken{Token: token, Ip: o.IP, Device: v.device, WithoutAttributes: o.WithoutAttributes}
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
