// Package domains manages the domains of short links.
//
// Links that were created without a domain belong to the default domain. They are stored with an empty domain name, so
// the default domain can be named or renamed later.
package domains

import (
	"cmp"
	"context"
	"net"
	"net/url"
	"path"
	"strings"
	"sync/atomic"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

// Bounds and defaults for the lengths of random codes and of aliases, in bytes.
const (
	MinCode, defaultCode, MaxCode    = 2, 7, 20
	defaultMinAlias, defaultMaxAlias = 3, 20
	MaxAlias                         = 255
)

// Settings is the kind of catalog setting that stores the domains.
var Settings = serve.SettingKind[pb.Domain, *pb.Domain]{Name: "link domain"}

// Domains is a node's view of the cluster's domains. The domains that it returns are shared and must not be modified.
type Domains struct {
	// LookupTXT returns the TXT records of a name.
	LookupTXT func(ctx context.Context, name string) ([]string, error)

	node         serve.Node
	settings     *serve.Settings[pb.Domain, *pb.Domain]
	onNewBaseURL func(context.Context, *pb.Domain) // called when a verified domain gets a new base URL; see Ops
	unnamed      *pb.Domain                        // the default domain while none is configured
	defaultCache atomic.Pointer[cachedDefault]
}

// cachedDefault caches the default domain for one version of the settings.
type cachedDefault struct {
	version *serve.Setting[*pb.Domain] // address of the first setting; every change allocates a new list
	domain  *pb.Domain
}

// Open watches the domains in the catalog.
func Open(env serve.Env) (*Domains, error) {
	settings, err := Settings.Open(env)
	if err != nil {
		return nil, err
	}

	unnamed := &pb.Domain{Default: true, Verified: true}
	setDefaults(unnamed)
	return &Domains{LookupTXT: net.DefaultResolver.LookupTXT, node: env.Node, settings: settings, unnamed: unnamed}, nil
}

func setDefaults(d *pb.Domain) {
	if d.Name != "" {
		d.BaseUrl = cmp.Or(d.BaseUrl, "https://"+d.Name)
	}
	d.CodeLength = cmp.Or(d.CodeLength, defaultCode)
	d.MinAliasLength = cmp.Or(d.MinAliasLength, defaultMinAlias)
	d.MaxAliasLength = cmp.Or(d.MaxAliasLength, defaultMaxAlias)
}

// Default returns the default domain. Its name may be empty.
func (ds *Domains) Default() *pb.Domain {
	all := ds.settings.All()
	if len(all) == 0 {
		return ds.unnamed
	}

	if f := ds.defaultCache.Load(); f != nil && f.version == &all[0] {
		return f.domain
	}

	f := &cachedDefault{&all[0], ds.unnamed}
	for _, s := range all {
		if s.Value.Default {
			f.domain = s.Value
		}
	}

	ds.defaultCache.Store(f)
	return f.domain
}

// Verified returns the verified domain with the given name, or nil. host must be normalized by target.SplitHost.
func (ds *Domains) Verified(host string) *pb.Domain {
	if s, _ := ds.settings.Get(host); s.Value.GetVerified() {
		return s.Value
	}
	return nil
}

// Lookup looks up a domain by the name in a request or a stored link. For a domain that is unknown or not yet verified, it returns a
// placeholder with default settings and Verified set to false.
func (ds *Domains) Lookup(name string) (*pb.Domain, error) {
	if name == "" {
		return ds.Default(), nil
	}
	if d := ds.Verified(name); d != nil {
		return d, nil
	}

	name, err := hostName(name)
	if err != nil {
		return nil, err
	}

	unknown := &pb.Domain{Name: name}
	setDefaults(unknown)
	return cmp.Or(ds.Verified(name), unknown), nil
}

// Address returns the address of the link identified by a request's domain and code.
func (ds *Domains) Address(domain, code string) (*pb.Address, error) {
	if err := serve.CheckText("short_code", code); err != nil {
		return nil, err
	}

	d, err := ds.Lookup(domain)
	if err != nil {
		return nil, err
	}
	return &pb.Address{Domain: StoredName(d), Code: code}, nil
}

// StoredName returns the name under which the links of a domain are stored.
func StoredName(d *pb.Domain) string {
	if d.Default {
		return ""
	}
	return d.Name
}

// hostName validates and normalizes a domain name from a request.
func hostName(text string) (string, error) {
	name, err := target.HostName(text)
	if err != nil {
		return "", serve.Invalidf("domain %.64q: %v", text, err)
	}
	return name, nil
}

// Serves reports whether a request for a canonical URL may reach the links of d. It returns false if d is nil. If d's base URL has a
// path, URLs on the same host but outside that path belong to another service.
func Serves(d *pb.Domain, canonical string) bool {
	if host, _ := target.Host(canonical); d == nil || host != d.Name {
		return false
	}
	return strings.HasPrefix(normalizedPath(canonical), normalizedPath(d.BaseUrl))
}

// normalizedPath returns the path of a URL as a lenient proxy may normalize it, with a trailing slash. It is "/" for an empty URL.
func normalizedPath(address string) string {
	_, rest, _ := strings.Cut(address, "://")
	_, rest, _ = strings.Cut(rest, "/")
	if end := strings.IndexAny(rest, "?#"); end >= 0 {
		rest = rest[:end]
	}

	if decoded, err := url.PathUnescape(rest); err == nil {
		rest = decoded
	}
	return strings.ToLower(strings.TrimSuffix(path.Clean("/"+rest), "/")) + "/"
}
