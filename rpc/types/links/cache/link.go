package cache

import (
	"cmp"
	"net/http"
	"sync/atomic"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

// Link is the part of a stored link that a redirect needs. It is shared between requests and must not be modified.
type Link struct {
	Ref pb.Ref
	// Location is the target with its UTM parameters. It is an array so that it can be used as a header value without
	// allocating.
	Location [1]string
	// Conditions is nil if all visitors get the same redirect at all times.
	Conditions   *Conditions
	Status       uint16
	ForwardQuery bool
	// Gone is true if the link is disabled, taken down or expired, or has an invalid target.
	Gone bool

	dropped    atomic.Bool // removed from the table
	visited    atomic.Bool // used since the last attempt to evict it
	generation uint32      // shard.generation when the link was cached
	shard      *shard
}

// Conditions holds the link settings that must be evaluated on each visit: expiry, click limit, password and targeting rules.
type Conditions struct {
	ExpiresAt    time.Time // zero for never
	Limited      bool      // the link has max_clicks
	PasswordHash string
	Rules        []*pb.Rule // their targets include the UTM parameters
}

// FromStored converts a stored link into its cached form. It takes ownership of stored.
func FromStored(stored *pb.Link) *Link {
	ref := links.RefOf(stored)
	l := &Link{
		Ref:    pb.Ref{Domain: ref.Domain, FirstCode: ref.FirstCode, Id: ref.Id},
		Status: uint16(cmp.Or(stored.RedirectStatus, http.StatusFound)), ForwardQuery: stored.ForwardQuery,
		Gone: links.Disabled(stored) || stored.Expired,
	}

	// A link stored in the legacy format may have a non-canonical target.
	if stored.Private == nil || stored.Private.RawUrl {
		var err error
		if stored.LongUrl, err = target.Canonical(stored.LongUrl); err != nil {
			l.Gone = true
		}
	}

	utm := target.UTMQuery(stored.Utm)
	l.Location[0] = target.WithQuery(stored.LongUrl, utm)

	for _, r := range stored.Rules {
		r.LongUrl = target.WithQuery(r.LongUrl, utm)
	}

	hash := stored.Private.GetPasswordHash()
	conditional := hash != "" || stored.MaxClicks != nil || stored.ExpiresAt != nil || len(stored.Rules) > 0
	if conditional {
		l.Conditions = &Conditions{Limited: stored.MaxClicks != nil, PasswordHash: hash, Rules: stored.Rules}
		if stored.ExpiresAt != nil {
			l.Conditions.ExpiresAt = stored.ExpiresAt.AsTime()
		}
	}
	return l
}

// Usable reports whether the link is enabled and has not expired.
func (l *Link) Usable(now time.Time) bool {
	return !l.Gone && (l.Conditions == nil || l.Conditions.ExpiresAt.IsZero() || now.Before(l.Conditions.ExpiresAt))
}

// Limited reports whether the link has a click limit.
func (l *Link) Limited() bool { return l.Conditions != nil && l.Conditions.Limited }

// PasswordHash returns the bcrypt hash of the link's password, or "" if it has none.
func (l *Link) PasswordHash() string {
	if l.Conditions == nil {
		return ""
	}
	return l.Conditions.PasswordHash
}

// Estimated sizes in bytes, excluding strings. linkBytes includes the map entry.
const linkBytes, conditionsBytes, ruleBytes = 240, 80, 128

// size estimates the memory that the link uses when it is cached under k.
func (l *Link) size(k Key) int {
	n := linkBytes + len(k.Code) + len(l.Ref.Domain) + len(l.Ref.FirstCode) + len(l.Location[0])
	if c := l.Conditions; c != nil {
		n += conditionsBytes + len(c.PasswordHash)
		for _, r := range c.Rules {
			n += ruleBytes + r.SizeVT()
		}
	}
	return n
}
