package webstore

import (
	"context"
	"crypto/rand"
	"encoding/base64"
	"encoding/binary"
	"encoding/json"
	"errors"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// A framework renews a token in two steps: it deletes the old token, and saves the data under a new one. If the user stays the same,
// both tokens share one user session, so that whatever ends it also logs out a thief who has renewed a stolen token.

const (
	// gracePeriod is how long the use of a replaced token counts as a concurrent request, and not as theft.
	gracePeriod = 10 * time.Second
	// renewalTimeout is the longest time between the two steps of a renewal. A renewal that is not completed is a logout.
	renewalTimeout = time.Minute
)

// Origin identifies the user session that a request has loaded, and is empty if there is none. It is encrypted, because applications
// can see it, and is valid only in the Store that returned it.
type Origin string

// origin is the plaintext of an Origin.
type origin struct {
	Token    string // the framework's token
	Link     []byte // see link.pack
	Replaced bool   // the request got no data, because the token had been replaced
}

// renewals is the in-memory state of a Store's renewals. The zero value is ready for use.
type renewals struct {
	keyOnce sync.Once
	key     key      // encrypts origins
	pending sync.Map // from the old token to the *time.Timer for its renewalTimeout
}

func (r *renewals) originKey() *key {
	r.keyOnce.Do(func() { _, _ = rand.Read(r.key[:]) }) // never fails: crypto/rand stops the process instead
	return &r.key
}

func (r *renewals) encode(o origin) Origin {
	text, _ := json.Marshal(o) //nolint:errchkjson // strings, bytes and booleans always encode
	return Origin(base64.RawStdEncoding.EncodeToString(r.originKey().encrypt(text)))
}

// decode returns a nil link for the Origin of another Store. An application that also keeps its sessions elsewhere, for example during a
// migration, can load one from there.
func (r *renewals) decode(text Origin) (o origin, l *link) {
	ciphertext, err := base64.RawStdEncoding.DecodeString(string(text))
	if err != nil {
		return o, nil
	}

	plaintext, err := r.originKey().decrypt(ciphertext)
	if err != nil || json.Unmarshal(plaintext, &o) != nil {
		return o, nil
	}

	l, _ = decodeLink(o.Link)
	return o, l
}

// start calls abandon after renewalTimeout, unless the renewal of token is finished first.
func (r *renewals) start(token string, abandon func()) {
	timer := time.AfterFunc(renewalTimeout, func() {
		r.pending.Delete(token)
		abandon()
	})
	if _, isPending := r.pending.LoadOrStore(token, timer); isPending {
		timer.Stop()
	}
}

func (r *renewals) finish(token string) {
	if timer, isPending := r.pending.LoadAndDelete(token); isPending {
		timer.(*time.Timer).Stop()
	}
}

// Replace is the first step of a renewal. From now on, token gives no access, but it can still end the user's session. The second
// step is a Save under the new token with the Origin that Find returned for the old one. An anonymous session is just deleted, so a
// token from before a login has no power over the user's session.
func (s *Store) Replace(ctx context.Context, token string) error {
	if s.Users == nil {
		return s.Drop(ctx, token)
	}

	l, err := s.recordReplacement(ctx, token)
	if err != nil {
		return err
	}

	if l != nil {
		// If the logout fails, the user's session times out instead.
		s.renewals.start(token, func() { _ = s.logout(context.WithoutCancel(ctx), token, l) })
	}
	return ignoreNotFound(s.Saved.DeleteSaved(ctx, sessions.KeyOf(s.Space.Token(token))))
}

// recordReplacement saves the time and the link of a token that is being replaced, until the token would have expired. It returns the
// link, or nil if the session belongs to no user.
func (s *Store) recordReplacement(ctx context.Context, token string) (*link, error) {
	saved, err := s.Saved.GetSaved(ctx, s.Space.Token(token))
	if errors.Is(err, client.ErrNotFound) { // another request may have replaced the token
		l, _, err := s.findReplaced(ctx, token)
		return l, err
	}
	if err != nil {
		return nil, err
	}

	_, l, _ := s.unpack(saved.Data)
	if l == nil {
		return nil, nil
	}

	record := l.pack(binary.AppendVarint(nil, time.Now().UnixMilli()))
	return l, s.Saved.PutSaved(ctx, sessions.KeyOf(s.replacedToken(token)), s.ReplacedSpace.Pack(record), saved.ExpiresAt)
}

// replacedToken returns the token under which the replacement of token is recorded. The session's own key must become a tombstone,
// or a late save could make the token valid again.
func (s *Store) replacedToken(token string) string { return s.Space.Token(token + "\x00replaced") }

// findReplaced returns the link of a replaced token, and when it was replaced. The link is nil for any other token.
func (s *Store) findReplaced(ctx context.Context, token string) (*link, time.Time, error) {
	saved, err := s.Saved.GetSaved(ctx, s.replacedToken(token))
	if err != nil {
		return nil, time.Time{}, ignoreNotFound(err)
	}

	record, ours := s.ReplacedSpace.Unpack(saved.Data)
	if !ours {
		return nil, time.Time{}, nil
	}

	l, rest := decodeLink(record)
	millis, _ := binary.Varint(rest)
	return l, time.UnixMilli(millis), nil
}

// loadReplaced is Find for a token without a saved session.
func (s *Store) loadReplaced(ctx context.Context, token string) (*Session, error) {
	l, replacedAt, err := s.findReplaced(ctx, token)
	if err != nil || l == nil {
		return nil, err
	}

	u, err := s.validate(ctx, token, l)
	if err != nil || u == nil {
		return nil, err
	}

	// Two clients share the session, and there is no telling which of them is the owner.
	if time.Since(replacedAt) >= gracePeriod {
		return nil, s.logout(ctx, token, l)
	}
	return &Session{Replaced: true, Origin: s.renewals.encode(origin{Token: token, Link: l.pack(nil), Replaced: true})}, nil
}

// renew is the second step of a renewal, for a token without a saved session. It returns the user if the new token continues the
// session that the request has loaded. If the user has changed, it logs that session out and returns nil.
func (s *Store) renew(ctx context.Context, token string, login Login) (*user, error) {
	old, l := s.renewals.decode(login.Origin)
	if l == nil {
		return nil, nil
	}

	// A concurrent request that got no data saves no user, which is not a logout.
	if old.Token == token && old.Replaced {
		return nil, errEnded
	}

	u, err := s.validate(ctx, old.Token, l)
	switch {
	case err != nil:
		return nil, err
	case u == nil:
		return nil, errEnded
	case u.id != login.UserID:
		if err := s.logout(ctx, old.Token, l); err != nil {
			return nil, err
		}
		s.renewals.finish(old.Token)
		return nil, nil
	case old.Token == token:
		return nil, errEnded
	}

	access, err := s.tokenKey(old.Token).decrypt(l.token)
	if err != nil {
		return nil, err
	}

	s.renewals.finish(old.Token)
	u.link = &link{l.session, s.tokenKey(token).encrypt(access)}
	return u, nil
}
