package links

import (
	"fmt"
	"math"
	"time"

	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Link is a short link.
type Link struct {
	// ShortCode identifies the link within its domain.
	ShortCode string
	// Domain is empty for the default domain while that has no name.
	Domain string
	// ShortURL is the URL to share. While the default domain has no name, its links use the HTTP address of the first node.
	ShortURL string
	// LongURL is the target, normalized according to the WHATWG URL Standard.
	LongURL string

	// UserID is the owner.
	UserID string
	Title  string
	Tags   []string

	CreatedAt time.Time
	UpdatedAt time.Time
	// ExpiresAt is zero if the link never expires.
	ExpiresAt time.Time
	// MaxClicks is 0 if clicks are not limited.
	MaxClicks int
	// Clicks is the total number of clicks. Unless MaxClicks is set, it may lag by about a second.
	Clicks int

	// Expired reports whether ExpiresAt or MaxClicks is reached.
	Expired bool
	// Active is false if the link is switched off.
	Active bool
	// TakedownReason is empty unless the link is taken down.
	TakedownReason string
	// Blocked is the reason why an active link does not redirect: one of its targets is on the block list, or points back to the
	// cluster. It is empty if the link is not blocked.
	Blocked string

	// HasPassword reports whether visitors must enter a password.
	HasPassword bool
	// RedirectStatus is 301, 302, 307 or 308.
	RedirectStatus int
	// Rules send some visitors to other targets.
	Rules []Rule
	// ForwardQuery reports whether the query string of the short URL is added to the target.
	ForwardQuery bool
	// UTM holds the campaign parameters that are added to the target.
	UTM UTM
}

func linkFromProto(l *linkspb.Link) *Link {
	return &Link{
		ShortCode:      l.ShortCode,
		Domain:         l.Domain,
		ShortURL:       l.ShortUrl,
		LongURL:        l.LongUrl,
		UserID:         l.UserId,
		Title:          l.Title,
		Tags:           l.Tags,
		CreatedAt:      conn.TimeOf(l.CreatedAt),
		UpdatedAt:      conn.TimeOf(l.UpdatedAt),
		ExpiresAt:      conn.TimeOf(l.ExpiresAt),
		MaxClicks:      int(l.GetMaxClicks()),
		Clicks:         int(l.Clicks),
		Expired:        l.Expired,
		Active:         l.GetActive(),
		TakedownReason: l.TakedownReason,
		Blocked:        l.Blocked,
		HasPassword:    l.HasPassword,
		RedirectStatus: int(l.RedirectStatus),
		Rules:          rulesFromProto(l.Rules),
		ForwardQuery:   l.ForwardQuery,
		UTM:            utmFromProto(l.Utm),
	}
}

// Device is a kind of device that a [Rule] can match.
type Device string

// The devices.
const (
	IOS     Device = "ios"
	Android Device = "android"
	Mobile  Device = "mobile" // all phones and tablets
	Desktop Device = "desktop"
)

// Rule redirects visitors who meet all of its conditions to another target. It needs at least one condition. The first matching
// rule applies. Among matching rules with a language, only those for the visitor's most preferred language are considered.
type Rule struct {
	Device Device
	// Country is an ISO 3166-1 code, such as CH.
	Country string
	// Language is a tag from Accept-Language. es covers es-AR, but es-AR does not cover es.
	Language string
	// LongURL is the target for the matching visitors.
	LongURL string
}

func rulesToProto(rules []Rule) (converted []*linkspb.Rule) {
	for _, r := range rules {
		converted = append(converted, &linkspb.Rule{Device: string(r.Device), Country: r.Country, Language: r.Language, LongUrl: r.LongURL})
	}
	return converted
}

func rulesFromProto(rules []*linkspb.Rule) (converted []Rule) {
	for _, r := range rules {
		converted = append(converted, Rule{Device: Device(r.Device), Country: r.Country, Language: r.Language, LongURL: r.LongUrl})
	}
	return converted
}

// UTM holds parameters that are added to the target as utm_source and so on. They replace the target's parameters of the same name.
type UTM struct {
	Source   string
	Medium   string
	Campaign string
	Term     string
	Content  string
}

// toProto returns nil if u is empty.
func (u UTM) toProto() *linkspb.UTM {
	if u == (UTM{}) {
		return nil
	}
	return &linkspb.UTM{Source: u.Source, Medium: u.Medium, Campaign: u.Campaign, Term: u.Term, Content: u.Content}
}

func utmFromProto(u *linkspb.UTM) UTM {
	return UTM{Source: u.GetSource(), Medium: u.GetMedium(), Campaign: u.GetCampaign(), Term: u.GetTerm(), Content: u.GetContent()}
}

// checkUint32 rejects an option that would wrap around in a uint32 field of a request.
func checkUint32(name string, n int) error {
	if n < 0 || int64(n) > math.MaxUint32 {
		return fmt.Errorf("%w: %s is %d, which is out of range", conn.ErrInvalid, name, n)
	}
	return nil
}

// orZero returns *p, or the zero value if p is nil.
func orZero[T any](p *T) (value T) {
	if p != nil {
		value = *p
	}
	return value
}

// nilIfZero converts a value for an optional field of a request.
func nilIfZero[T comparable](value T) *T {
	var zero T
	if value == zero {
		return nil
	}
	return new(value)
}
