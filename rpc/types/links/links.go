// Package links implements the API for short links. It validates requests and turns them into commands and queries for
// the state machine in fsm/types/links.
//
// # Writes and retries
//
// Creating a link usually takes one command, which runs inside the SDK's frame and is deduplicated with it. Other
// requests need several commands, possibly in different shards: a rename, a search for a free code, or a search for a link to reuse.
// They go through a shards.Request, which numbers the commands so that a retry gets the original results and takes the
// same path. The node does everything that is expensive or not deterministic, such as hashing passwords and drawing
// random codes.
//
// An update, takedown or delete returns only after redirect.Site.Invalidate has invalidated the caches of all live nodes.
// Creating a link needs no invalidation, because unknown codes are not cached.
//
// # Reads and splits
//
// API reads bypass the cache and are linearizable shard queries (see node/shard). A search merges one query per shard, so
// it is not a snapshot. After a split, a command is routed to the shard that now owns its code. The exception is an insert with random
// codes, which is rejected and sent again with new ones; see drawFor.
//
// # Concurrency
//
// The service is immutable after open, and a request waits for every goroutine that it starts. Shared state and
// background work belong to the subpackages: redirect and cache serve visitors, clicks records statistics, and domains
// watches the catalog.
//
// # Files
//
// Start with create.go and change.go. check.go and code.go validate requests, names.go lists the resource names that a request needs
// permission for, and batch.go, search.go and summary.go handle many links at once.
package links

import (
	"cmp"
	"context"
	"net/http"
	"net/url"
	"slices"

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
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

// Type is the data type of short links.
var Type = serve.Type{
	Area:     access.Links,
	Title:    "short links",
	State:    links.Type(),
	Services: []protoreflect.FullName{"holdfast.links.v1.Links", "holdfast.links.v1.Domains", "holdfast.links.v1.Statistics"},
	Settings: []serve.AnySettingKind{domains.Settings, clicks.Settings},
	Metrics:  []serve.MetricFamily{{Prefix: "holdfast_link_"}},
	Options:  func() serve.Options { return NewOptions() },
	Open:     open,
}

// Operation numbers in SDK frames. They must match client/links.
const (
	frameCreate   = 1
	frameUpdate   = 2
	frameDelete   = 3
	frameTakeDown = 4
	frameResolve  = 64
)

// service implements the Links API. Its fields do not change after open.
type service struct {
	tls       bool // whether the HTTP listener uses TLS
	node      serve.Node
	domains   *domains.Domains
	passwords *password.Hasher
	clicks    *clicks.Recorder
	site      *redirect.Site
	reserved  func(segment string) bool // reports whether a first path segment belongs to the server's own routes
}

// openParts opens the domains, the click recorder and the site.
func (s *service) openParts(env serve.Env) (err error) {
	if s.domains, err = domains.Open(env); err != nil {
		return err
	}

	o := serve.OptionsOf(env, NewOptions)
	if s.clicks, err = clicks.Open(env, env.Web.Visitors, o.ClickRetention); err != nil {
		return err
	}
	env.OnClose(s.clicks.Close)

	s.site, err = redirect.Open(env, o.Options, redirect.Parts{Domains: s.domains, Passwords: s.passwords, Visitors: env.Web.Visitors, Clicks: s.clicks})
	return err
}

func open(env serve.Env) (*serve.Service, error) {
	s := &service{node: env.Node, passwords: password.New(), reserved: env.IsReservedPath, tls: env.Web.TLS}
	if err := s.openParts(env); err != nil {
		return nil, err
	}
	env.OnClose(s.site.Close)

	return &serve.Service{
		Caps: []serve.Cap{s.domains.Cap()},
		Ops: append(append(s.domains.Ops(s.warnAboutBlockedLinks), stats.Ops(s.node, s.domains, s.clicks)...),
			serve.OnAll(serve.InFrames(serve.Handled("Create", 0, serve.Write, serve.Traffic, s.create), frameCreate, s.planCreate), s.createNames).
				WithRedactedFingerprint(withoutPasswords),
			serve.InFrames(serve.Handled("Resolve", 0, serve.Read, serve.Traffic, s.resolve), frameResolve, s.planResolve).Filtered(),
			serve.OnAll(serve.Handled("Update", frameUpdate, serve.Write, serve.DataChange, s.update), s.updateNames).Filtered().
				WithRedactedFingerprint(withoutPasswords),
			serve.Handled("Delete", frameDelete, serve.Write, serve.DataChange, s.remove).Filtered(),
			serve.Handled("TakeDown", frameTakeDown, serve.Admin, serve.ConfigChange, s.takeDown).WithAuditDiff(pb.Links_Resolve_FullMethodName),
			serve.OnAll(serve.Handled("CreateBatch", 0, serve.Write, serve.Traffic, s.createBatch), s.batchNames).WithoutStoredResponse().
				WithRedactedFingerprint(withoutPasswords),
			serve.OnAll(serve.Handled("CheckBatch", 0, serve.Write, serve.Traffic, s.checkBatch), s.batchNames),
			serve.OnAll(serve.Handled("Summarize", 0, serve.Read, serve.DataRead, s.summarize), searchNames).Filtered(),
			serve.Handled("QRCode", 0, serve.Read, serve.Traffic, s.qrCode).Filtered(),
			serve.OnAll(serve.Handled("Search", 0, serve.Read, serve.DataRead, s.search), searchNames).Filtered(),
			serve.OnAll(serve.Handled("ListUser", 0, serve.Read, serve.DataRead, s.listUser), searchNames),
			serve.OnAll(serve.Handled("Export", 0, serve.Admin, serve.DataRead, s.export), searchNames).Filtered(),
			serve.On(serve.Handled("EraseUser", 0, serve.Write, serve.DataChange, s.eraseUser), (*pb.EraseUserRequest).GetUserId),
		),
		Site:     s.site,
		UserData: s.userData(),
	}, nil
}

// begin returns the shards.Request through which the request in ctx sends its commands.
func (s *service) begin(ctx context.Context) *shards.Request {
	return shards.Begin(s.node, serve.CallerOf(ctx, s.node))
}

// handlerStep returns a step that adds no call to the SDK frame and leaves all the work to f.
func handlerStep[Q any, R proto.Message](w serve.RequestIdentity, req Q, f func(context.Context, Q) (R, error)) serve.Step {
	return serve.Step{SlowPath: func(ctx context.Context, _ serve.StepResult) (proto.Message, error) {
		return f(serve.WithIdentity(ctx, w), req)
	}}
}

// withFastPath returns a step whose fast path is a single state machine call inside the SDK frame. The step falls back to slow if the call
// succeeds without returning a link (the code holds a pointer, or the drawn code was taken), or if the shard no longer owns all of the
// call's slots after a split.
func (s *service) withFastPath(slot uint16, call fsm.Call, slow serve.Step) serve.Step {
	out := new(pb.Outcome)
	var callErr error
	slow.Slot = slot
	slow.Call = call

	slow.NeedsSlowPath = func(d serve.StepResult) bool {
		callErr = d.Err()
		if callErr == nil {
			callErr = out.UnmarshalVT(d.Body)
		}
		noLink := callErr == nil && out.Link == nil
		return d.Code == fsm.Moved || noLink
	}

	slow.FastPath = func(serve.StepResult) (proto.Message, error) {
		if callErr != nil {
			return nil, callErr
		}
		return s.toResponse(out.Link, origin{}), nil
	}
	return slow
}

func (s *service) planResolve(req *pb.ResolveRequest, w serve.RequestIdentity) (serve.Step, error) {
	a, err := s.domains.AddressFor(w.Principal, access.Read, req.Domain, req.ShortCode)
	if err != nil {
		return serve.Step{}, err
	}
	return s.withFastPath(routing.Slot(a.Code), shards.Call(links.OpLookup, a), handlerStep(w, req, s.resolve)), nil
}

func (s *service) resolve(ctx context.Context, req *pb.ResolveRequest) (*pb.Link, error) {
	a, err := s.domains.AddressFor(access.From(ctx), access.Read, req.Domain, req.ShortCode)
	if err != nil {
		return nil, err
	}

	out, err := shards.Lookup(ctx, s.node, a)
	if err != nil {
		return nil, err
	}
	return s.toResponse(out.Link, originOf(ctx)), nil
}

// toResponse converts a stored link into a response, in place: it removes the private part and fills in defaults and derived
// fields.
func (s *service) toResponse(l *pb.Link, o origin) *pb.Link {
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

// shortURL returns the short URL of a link. It returns "" if the domain has no base URL and no host is known yet.
func (s *service) shortURL(domain, code string, o origin) string {
	d, _ := s.domains.Lookup(domain) // stored names are valid
	base := d.GetBaseUrl()
	if base == "" {
		if o.host == "" || s.isClusterNode(o.host) {
			o = s.firstMemberOrigin()
		}
		if o.host == "" {
			return ""
		}
		base = (&url.URL{Scheme: o.scheme, Host: o.host}).String()
	}
	return base + (&url.URL{Path: "/" + code}).EscapedPath()
}

// isClusterNode reports whether a Host header refers to a node of a multi-node cluster, as opposed to a proxy. A node can
// have many host names, so only the port is compared.
func (s *service) isClusterNode(host string) bool {
	t := s.node.Topology()
	_, port := target.SplitHost(host)
	return t != nil && len(t.Nodes) > 1 && slices.ContainsFunc(t.Nodes, func(n catalog.Node) bool {
		_, nodePort := target.SplitHost(n.HTTP)
		return nodePort == port
	})
}

// origin is the scheme and host to which a REST request was sent. For other requests, host is empty.
type origin struct{ scheme, host string }

// firstMemberOrigin returns the HTTP address of the first active member, so that all nodes show the same short URL.
func (s *service) firstMemberOrigin() origin {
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

// originOf returns the origin of the request in ctx, taken from its X-Forwarded headers.
func originOf(ctx context.Context) origin {
	scheme, host := serve.Origin(ctx)
	return origin{scheme, host}
}
