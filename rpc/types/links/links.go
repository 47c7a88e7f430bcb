// Package links implements the service for short links.
package links

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/rpc/types/links/target"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/clicks"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/password"
	"github.com/holdfastdb/holdfast/rpc/types/links/redirect"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
	"github.com/holdfastdb/holdfast/rpc/types/links/stats"
)

// Type is the data type of short links.
var Type = serve.Type{
	Area:     access.Links,
	Title:    "short links",
	State:    links.Type(),
	Services: []protoreflect.FullName{"holdfast.links.v1.Links", "holdfast.links.v1.Domains", "holdfast.links.v1.Statistics"},
	REST: []serve.Gateway{
		serve.REST(pb.RegisterLinksHandlerClient, pb.NewLinksClient),
		serve.REST(pb.RegisterDomainsHandlerClient, pb.NewDomainsClient),
		serve.REST(pb.RegisterStatisticsHandlerClient, pb.NewStatisticsClient),
	},
	Settings: []serve.AnySettingKind{domains.Settings, clicks.Settings},
	Metrics:  []serve.MetricFamily{{Prefix: "holdfast_link_"}},
	Options:  func() serve.Options { return NewOptions() },
	JSON:     batchJSON{},
	Open:     open,
}

// Numbers of the operations in the frames of SDKs.
const (
	frameCreate   = 1
	frameUpdate   = 2
	frameDelete   = 3
	frameTakeDown = 4
	frameResolve  = 64
)

type service struct {
	tls       bool // of the HTTP listener
	node      serve.Node
	domains   *domains.Domains
	passwords *password.Hasher
	clicks    *clicks.Recorder
	site      *redirect.Site
	reserved  func(segment string) bool
}

func (s *service) openParts(env serve.Env) (err error) {
	if s.domains, err = domains.Open(env); err != nil {
		return err
	}

	o := serve.OptionsOf(env, NewOptions)
	if s.clicks, err = clicks.Open(env, env.Web.Visitors, o.ClickRetention); err != nil {
		return err
	}

	s.site, err = redirect.Open(env, o.Options, redirect.Parts{Domains: s.domains, Passwords: s.passwords, Visitors: env.Web.Visitors, Clicks: s.clicks})
	return err
}

// close closes the parts that are open.
func (s *service) close() {
	if s.site != nil {
		s.site.Close()
	}
	if s.clicks != nil {
		s.clicks.Close()
	}
	if s.domains != nil {
		s.domains.Close()
	}
}

func open(env serve.Env) (*serve.Service, error) {
	s := &service{node: env.Node, passwords: password.New(), reserved: env.Reserved, tls: env.Web.TLS}
	if err := s.openParts(env); err != nil {
		s.close()
		return nil, err
	}

	return &serve.Service{
		Caps: []serve.Cap{s.domains.Cap()},
		Ops: append(append(s.domains.Ops(s.warnOfBlocked), stats.Ops(s.node, s.domains, s.clicks)...),
			serve.OnAll(serve.InFrames(serve.Handled("Create", 0, serve.Write, serve.Traffic, s.create), frameCreate, s.planCreate), s.createNames),
			serve.InFrames(serve.Handled("Resolve", 0, serve.Read, serve.Traffic, s.resolve), frameResolve, s.planResolve).Filtered(),
			serve.OnAll(serve.Planned("Update", frameUpdate, serve.Write, serve.DataChange, s.planUpdate), s.updateNames).Filtered(),
			serve.Planned("Delete", frameDelete, serve.Write, serve.DataChange, s.planDelete).Filtered(),
			serve.Handled("TakeDown", frameTakeDown, serve.Admin, serve.ConfigChange, s.takeDown).ComparedBy(pb.Links_Resolve_FullMethodName),
			serve.OnAll(serve.Handled("CreateBatch", 0, serve.Write, serve.Traffic, s.createBatch), s.batchNames),
			serve.OnAll(serve.Handled("CheckBatch", 0, serve.Write, serve.Traffic, s.checkBatch), s.batchNames),
			serve.OnAll(serve.Handled("Summarize", 0, serve.Read, serve.DataRead, s.summarize), searchNames).Filtered(),
			serve.Handled("QRCode", 0, serve.Read, serve.Traffic, s.qrCode).Filtered(),
			serve.OnAll(serve.Handled("Search", 0, serve.Read, serve.DataRead, s.search), searchNames).Filtered(),
			serve.OnAll(serve.Handled("ListUser", 0, serve.Read, serve.DataRead, s.listUser), searchNames),
			serve.OnAll(serve.Handled("Export", 0, serve.Admin, serve.DataRead, s.export), searchNames).Filtered(),
			serve.On(serve.Handled("EraseUser", 0, serve.Write, serve.DataChange, s.eraseUser), (*pb.EraseUserRequest).GetUserId),
		),
		Site:    s.site,
		Metrics: append(s.site.Metrics(), s.clicks.Metrics()...),
		Close:   s.close,
	}, nil
}

// begin starts the commands of a request.
func (s *service) begin(ctx context.Context, q proto.Message) (*shards.Request, error) {
	c, err := s.callerOf(ctx, q)
	return shards.Begin(s.node, c), err
}

// handled returns a step in which f does all the work.
func handled[Q any, R proto.Message](w serve.Who, q Q, f func(context.Context, Q) (R, error)) serve.Step {
	return serve.Step{Complete: func(ctx context.Context, _ serve.Done) (proto.Message, error) {
		if w.Frame != nil {
			ctx = serve.WithWho(ctx, w)
		}
		return f(ctx, q)
	}}
}

// shortcut returns a step that first tries a single call within the frame. slow takes over if the call finds no link,
// or if a split has divided its slots.
func (s *service) shortcut(slot uint16, call fsm.Call, slow serve.Step) serve.Step {
	out := new(pb.Outcome)
	var failed error
	slow.Slot = slot
	slow.Call = call

	slow.Unfinished = func(d serve.Done) bool {
		if failed = d.Err(); failed == nil {
			failed = out.UnmarshalVT(d.Body)
		}
		return d.Code == fsm.Moved || (failed == nil && out.Link == nil)
	}

	slow.Finish = func(serve.Done) (proto.Message, error) {
		if failed != nil {
			return nil, failed
		}
		return s.show(out.Link, origin{}), nil
	}
	return slow
}

func (s *service) planResolve(q *pb.ResolveRequest, w serve.Who) (serve.Step, error) {
	a, err := s.domains.AddressFor(w.Principal, access.Read, q.Domain, q.ShortCode)
	if err != nil {
		return serve.Step{}, err
	}
	return s.shortcut(routing.Slot(a.Code), shards.Call(links.OpLookup, a), handled(w, q, s.resolve)), nil
}

func (s *service) resolve(ctx context.Context, q *pb.ResolveRequest) (*pb.Link, error) {
	a, err := s.domains.AddressFor(access.From(ctx), access.Read, q.Domain, q.ShortCode)
	if err != nil {
		return nil, err
	}

	out, err := shards.Lookup(ctx, s.node, a)
	if err != nil {
		return nil, err
	}
	return s.show(out.Link, originOf(ctx)), nil
}

// show turns a stored link into a response.
func (s *service) show(l *pb.Link, o origin) *pb.Link {
	l.HasPassword = l.Private.GetPasswordHash() != ""
	l.Private = nil
	l.RedirectStatus = cmp.Or(l.RedirectStatus, http.StatusFound)
	l.Active = cmp.Or(l.Active, new(true))
	l.Domain = cmp.Or(l.Domain, s.domains.Default().Name)
	l.ShortUrl = s.shortURL(l.Domain, l.ShortCode, o)

	for _, to := range targetsOf(l) {
		if err := s.site.CheckTarget(to, ""); err != nil {
			l.Blocked = "a target " + err.Error()
		}
	}
	return l
}

// shortURL returns the address of a link, or "" while the node knows no members.
func (s *service) shortURL(domain, code string, o origin) string {
	d, _ := s.domains.Named(domain) // stored names are valid
	base := d.GetBaseUrl()
	if base == "" {
		if o.host == "" || s.isOneOfSeveral(o.host) {
			o = s.memberOrigin()
		}
		if o.host == "" {
			return ""
		}
		base = (&url.URL{Scheme: o.scheme, Host: o.host}).String()
	}
	return base + (&url.URL{Path: "/" + code}).EscapedPath()
}

// isOneOfSeveral reports whether a Host header names one node of a larger cluster, and not a proxy. A node has many names,
// so only the port is compared.
func (s *service) isOneOfSeveral(host string) bool {
	t := s.node.Topology()
	_, port := target.SplitHost(host)
	return t != nil && len(t.Nodes) > 1 && slices.ContainsFunc(t.Nodes, func(n catalog.Node) bool {
		_, own := target.SplitHost(n.HTTP)
		return own == port
	})
}

// origin is the address to which a REST request was sent. Other requests have no host.
type origin struct{ scheme, host string }

// memberOrigin returns the HTTP address of the first active member, so that all nodes show the same short URL.
func (s *service) memberOrigin() origin {
	scheme := "http"
	if s.tls {
		scheme = "https"
	}

	if t := s.node.Topology(); t != nil {
		for _, n := range t.Nodes {
			if n.State == catalog.Active {
				return origin{scheme, n.HTTP}
			}
		}
	}
	return origin{}
}

func originOf(ctx context.Context) origin {
	o := origin{"http", forwarded(ctx, "x-forwarded-host")}
	if strings.EqualFold(forwarded(ctx, "x-forwarded-proto"), "https") {
		o.scheme = "https"
	}
	if serve.CheckText("host", o.host) != nil {
		o.host = ""
	}
	return o
}

// forwarded returns the value that the proxy nearest to the caller gave a header. Each proxy may append its own.
func forwarded(ctx context.Context, header string) string {
	value, _, _ := strings.Cut(strings.Join(metadata.ValueFromIncomingContext(ctx, header), ","), ",")
	return strings.TrimSpace(value)
}
