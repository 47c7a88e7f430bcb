package links

import (
	"cmp"
	"context"
	"math/rand/v2"
	"time"

	"google.golang.org/grpc"

	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Operation numbers in frames. They must match rpc/types/links.
var (
	opCreate   = conn.Op{Type: 6, Number: 1}
	opUpdate   = conn.Op{Type: 6, Number: 2}
	opDelete   = conn.Op{Type: 6, Number: 3}
	opTakeDown = conn.Op{Type: 6, Number: 4}
	opResolve  = conn.Op{Type: 6, Number: 64}
)

// Service manages the short links of a cluster. It is safe for concurrent use.
type Service struct{ c *conn.Conn }

// New is used by package client. Applications call client.Client.Links instead.
func New(cc grpc.ClientConnInterface) *Service { return &Service{c: conn.Of(cc)} }

func (s *Service) api() linkspb.LinksClient { return linkspb.NewLinksClient(s.c.Retrying()) }

// CreateOptions are the settings of a new link.
type CreateOptions struct {
	// Alias is the short code: 3 to 20 letters, digits, _ and -, unless the domain allows other lengths. By default, the code is random.
	Alias string
	// CodeLength is the length of a random code, 2 to 20. The default is a setting of the domain, usually 7.
	CodeLength int
	// Domain is the domain of the link. Empty means the default domain.
	Domain string
	// UserID is the owner.
	UserID string
	// Title has at most 512 bytes.
	Title string
	// Tags are at most 20 labels of 64 bytes each, by which [Service.List] can filter.
	Tags []string
	// ExpiresAt is the time from which visitors get status 410. By default, the link never expires.
	ExpiresAt time.Time
	// MaxClicks makes the link expire after exactly this many clicks. 0 means no limit.
	MaxClicks int
	// Password is a password of at most 72 bytes that visitors must enter.
	Password string
	// Inactive creates the link switched off, so that visitors get status 410.
	Inactive bool
	// RedirectStatus is 301, 302, 307 or 308. The default is 302.
	RedirectStatus int
	// Rules send some visitors to other targets. A link has at most 250.
	Rules []Rule
	// ForwardQuery adds the query string of the short URL to the target.
	ForwardQuery bool
	// UTM holds the campaign parameters to add to the target.
	UTM UTM
	// Reuse returns the owner's existing link instead, if it is identical apart from title and tags. Links that are inactive or have
	// a password or MaxClicks are never reused.
	Reuse bool
}

// request returns the request that creates a link to url. o may be nil.
func (o *CreateOptions) request(url string) (*linkspb.CreateRequest, error) {
	if o == nil {
		return &linkspb.CreateRequest{LongUrl: url}, nil
	}

	err := cmp.Or(
		checkUint32("CodeLength", o.CodeLength),
		checkUint32("MaxClicks", o.MaxClicks),
		checkUint32("RedirectStatus", o.RedirectStatus),
	)
	if err != nil {
		return nil, err
	}

	req := &linkspb.CreateRequest{
		LongUrl:        url,
		Alias:          o.Alias,
		CodeLength:     uint32(o.CodeLength),
		Domain:         o.Domain,
		UserId:         o.UserID,
		Title:          o.Title,
		Tags:           o.Tags,
		ExpiresAt:      conn.Timestamp(o.ExpiresAt),
		Password:       o.Password,
		RedirectStatus: uint32(o.RedirectStatus),
		Rules:          rulesToProto(o.Rules),
		ForwardQuery:   o.ForwardQuery,
		Utm:            o.UTM.toProto(),
		Reuse:          o.Reuse,
	}
	if o.MaxClicks != 0 {
		req.MaxClicks = new(uint32(o.MaxClicks))
	}
	if o.Inactive {
		req.Active = new(false)
	}
	return req, nil
}

// Create creates a link to url, which is an http or https URL of at most 8,192 bytes, without user name or password. If the alias
// is taken, the error is a client.ErrConflict.
func (s *Service) Create(ctx context.Context, url string, opts *CreateOptions) (*Link, error) {
	req, err := opts.request(url)
	if err != nil {
		return nil, err
	}
	if req.Alias != "" {
		return s.do(ctx, opCreate, req)
	}

	// The node generates a random short code that hashes to the receiving shard. Choosing the shard by a random hash slot spreads
	// links evenly.
	resp := new(linkspb.Link)
	if err := s.c.ExecuteInto(ctx, s.c.ShardAt(uint16(rand.Uint32())), opCreate, req, resp); err != nil {
		return nil, err
	}
	return linkFromProto(resp), nil
}

// do executes an operation that returns a link.
func (s *Service) do(ctx context.Context, op conn.Op, req conn.RoutedRequest) (*Link, error) {
	resp, err := conn.Do[linkspb.Link](ctx, s.c, op, req)
	if err != nil {
		return nil, err
	}
	return linkFromProto(resp), nil
}

// GetOptions are the options of [Service.Get].
type GetOptions struct {
	// Domain is the domain of the link. Empty means the default domain.
	Domain string
}

// Get returns the link with a short code, without counting a click. An expired link remains readable for 30 days. If there is no
// such link, the error is a client.ErrNotFound.
func (s *Service) Get(ctx context.Context, code string, opts *GetOptions) (*Link, error) {
	return s.do(ctx, opResolve, &linkspb.ResolveRequest{ShortCode: code, Domain: orZero(opts).Domain})
}

// UpdateOptions are the changes to a link. A field that has its zero value changes nothing. [CreateOptions] has the limits.
type UpdateOptions struct {
	// Domain is the domain of the link, which cannot be changed. Empty means the default domain.
	Domain string

	// LongURL is the new target.
	LongURL string
	// Alias is the new short code. The link keeps its statistics, and the old code is free at once.
	Alias string
	// UserID is the new owner. The empty string removes the owner.
	UserID *string
	// Title is the new title. The empty string removes the title.
	Title *string
	// Tags replaces all tags, unless it is nil. An empty slice removes them.
	Tags []string
	// ExpiresAt is the new expiry. The zero time removes the expiry.
	ExpiresAt *time.Time
	// MaxClicks is the new click limit, towards which earlier clicks count. 0 removes the limit.
	MaxClicks *int
	// Password is the new password.
	Password string
	// RemovePassword lets visitors through without a password. It cannot be combined with Password.
	RemovePassword bool
	// Active switches the link on or off.
	Active *bool
	// RedirectStatus is 301, 302, 307 or 308.
	RedirectStatus int
	// Rules replaces all rules, unless it is nil. An empty slice removes them.
	Rules []Rule
	// ForwardQuery sets whether the query string of the short URL is added to the target.
	ForwardQuery *bool
	// UTM replaces all campaign parameters. An empty UTM removes them.
	UTM *UTM
}

func (o UpdateOptions) request(code string) (*linkspb.UpdateRequest, error) {
	maxClicks := orZero(o.MaxClicks)
	if err := cmp.Or(checkUint32("MaxClicks", maxClicks), checkUint32("RedirectStatus", o.RedirectStatus)); err != nil {
		return nil, err
	}

	req := &linkspb.UpdateRequest{
		ShortCode:      code,
		Domain:         o.Domain,
		LongUrl:        nilIfZero(o.LongURL),
		Alias:          nilIfZero(o.Alias),
		UserId:         nilIfZero(orZero(o.UserID)),
		Title:          nilIfZero(orZero(o.Title)),
		Tags:           o.Tags,
		ExpiresAt:      conn.Timestamp(orZero(o.ExpiresAt)),
		MaxClicks:      nilIfZero(uint32(maxClicks)),
		Password:       nilIfZero(o.Password),
		Active:         o.Active,
		RedirectStatus: nilIfZero(uint32(o.RedirectStatus)),
		Rules:          rulesToProto(o.Rules),
		ForwardQuery:   o.ForwardQuery,
		Utm:            orZero(o.UTM).toProto(),
	}

	// The cluster removes a field only if the request names it in Clear.
	clearIf := func(field string, remove bool) {
		if remove {
			req.Clear = append(req.Clear, field)
		}
	}
	clearIf("user_id", o.UserID != nil && *o.UserID == "")
	clearIf("title", o.Title != nil && *o.Title == "")
	clearIf("tags", o.Tags != nil && len(o.Tags) == 0)
	clearIf("expires_at", o.ExpiresAt != nil && o.ExpiresAt.IsZero())
	clearIf("max_clicks", o.MaxClicks != nil && *o.MaxClicks == 0)
	clearIf("password", o.RemovePassword)
	clearIf("rules", o.Rules != nil && len(o.Rules) == 0)
	clearIf("utm", o.UTM != nil && *o.UTM == UTM{})
	return req, nil
}

// Update atomically changes the given fields of a link, and returns the link. The error is a client.ErrNotFound if there is no such
// link, a client.ErrConflict if the new alias is taken, and a client.ErrInvalid if opts has no change.
func (s *Service) Update(ctx context.Context, code string, opts *UpdateOptions) (*Link, error) {
	req, err := orZero(opts).request(code)
	if err != nil {
		return nil, err
	}
	return s.do(ctx, opUpdate, req)
}

// DeleteOptions are the options of [Service.Delete] and [Service.DeleteStats].
type DeleteOptions struct {
	// Domain is the domain of the link. Empty means the default domain.
	Domain string
}

// Delete deletes a link and its statistics, and frees its short code. If there is no such link, the error is a client.ErrNotFound.
func (s *Service) Delete(ctx context.Context, code string, opts *DeleteOptions) error {
	_, err := conn.Do[linkspb.DeleteResponse](ctx, s.c, opDelete, &linkspb.DeleteRequest{ShortCode: code, Domain: orZero(opts).Domain})
	return err
}

// TakeDownOptions are the options of [Service.TakeDown].
type TakeDownOptions struct {
	// Domain is the domain of the link. Empty means the default domain.
	Domain string
	// Reason is recorded in Link.TakedownReason. Visitors do not see it.
	Reason string
	// Lift ends the takedown instead.
	Lift bool
}

// TakeDown disables a link in a way that Update cannot undo, and keeps its short code reserved. It returns once the change has
// taken effect on all live nodes.
func (s *Service) TakeDown(ctx context.Context, code string, opts *TakeDownOptions) (*Link, error) {
	o := orZero(opts)
	return s.do(ctx, opTakeDown, &linkspb.TakeDownRequest{ShortCode: code, Domain: o.Domain, Reason: o.Reason, Lift: o.Lift})
}
