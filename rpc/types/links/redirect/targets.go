package redirect

import (
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/types/links/cache"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

// endpoint is a host in the form of target.SplitHost with a port. The port is empty for 80 and 443: servers usually
// redirect from one to the other.
type endpoint struct{ host, port string }

func endpointOf(authority string) endpoint { return newEndpoint(target.SplitHost(authority)) }

func newEndpoint(host, port string) endpoint {
	if port == "80" || port == "443" {
		port = ""
	}
	return endpoint{host, port}
}

func (e endpoint) same(other endpoint) bool {
	return e.port == other.port && (e.host == other.host || (e.local() && other.local()))
}

func (e endpoint) local() bool {
	ip, ok := target.IP(e.host)
	return (ok && (ip.IsLoopback() || ip.IsUnspecified())) || e.host == "localhost" || strings.HasSuffix(e.host, ".localhost")
}

// CheckTarget returns an error if no link may lead to a canonical URL. requestHost is the Host header of the request, if
// there is one. The text of the error continues the name of a field.
func (s *Site) CheckTarget(canonical, requestHost string) error {
	return s.checkTarget(canonical, endpointOf(requestHost))
}

func (s *Site) checkTarget(canonical string, requested endpoint) error {
	switch to := newEndpoint(target.Host(canonical)); {
	case s.parts.Domains.Own(to.host) != nil || to.same(requested) || slices.ContainsFunc(s.listeners, to.same):
		return fmt.Errorf("leads back to %s, a domain of this service: use the final target", to.host)
	case s.blocked.Blocks(to.host):
		return fmt.Errorf("leads to %.253s, which is on the block list", to.host)
	}
	return nil
}

// location returns the Location header for this visitor. If there is none, it answers the request and returns nil.
func (v *visit) location(l *cache.Link) []string {
	to := l.Location[:]
	if c := l.Conditions; c != nil && len(c.Rules) > 0 {
		if r := v.firstMatch(c.Rules); r != nil {
			to = []string{r.LongUrl}
		}
	}
	if v.checkTarget(to[0], v.host) != nil {
		v.show(pageBlocked)
		return nil
	}
	if query := v.r.URL.RawQuery; l.ForwardQuery && query != "" {
		if len(query) > target.MaxBytes {
			v.show(pageLongQuery)
			return nil
		}
		to = []string{target.WithQuery(to[0], query)}
	}
	return to
}

// firstMatch returns the first rule whose conditions the visitor meets, or nil.
func (v *visit) firstMatch(rules []*pb.Rule) *pb.Rule {
	country, languages := v.parts.Visitors.Country(v.addr), acceptedLanguages(v.r.Header)
	for _, r := range rules {
		if (r.Country == "" || r.Country == country) && (r.Language == "" || covers(r.Language, languages)) &&
			(r.Device == "" || v.parts.Visitors.Agent(v.header("User-Agent")).Is(r.Device)) {
			return r
		}
	}
	return nil
}

const maxLanguages = 32

// acceptedLanguages returns the tags of Accept-Language that have a weight above 0.
func acceptedLanguages(h http.Header) (tags []string) {
	for item := range strings.SplitSeq(strings.Join(h["Accept-Language"], ","), ",") {
		tag, parameter, _ := strings.Cut(item, ";")
		_, weight, weighted := strings.Cut(parameter, "=")
		if weighted {
			if q, err := strconv.ParseFloat(strings.TrimSpace(weight), 64); err != nil || q <= 0 {
				continue
			}
		}
		if tags = append(tags, strings.TrimSpace(tag)); len(tags) == maxLanguages {
			break
		}
	}
	return tags
}

// covers reports whether one of the tags is a language or a variant of it.
func covers(language string, tags []string) bool {
	n := len(language)
	return slices.ContainsFunc(tags, func(tag string) bool {
		return (len(tag) == n || (len(tag) > n && tag[n] == '-')) && strings.EqualFold(tag[:n], language)
	})
}
