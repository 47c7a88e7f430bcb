package redirect

import (
	"cmp"
	"fmt"
	"net/http"
	"slices"
	"strconv"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/types/links/cache"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

// endpoint is a host, normalized by target.SplitHost, and a port. Ports 80 and 443 are both stored as "", because servers
// usually redirect from one to the other.
type endpoint struct{ host, port string }

func endpointOf(authority string) endpoint { return newEndpoint(target.SplitHost(authority)) }

func newEndpoint(host, port string) endpoint {
	if port == "80" || port == "443" {
		port = ""
	}
	return endpoint{host, port}
}

// same reports whether two endpoints are equal, treating all names of the local machine as one host.
func (e endpoint) same(other endpoint) bool {
	return e.port == other.port && (e.host == other.host || (e.local() && other.local()))
}

func (e endpoint) local() bool {
	ip, ok := target.IP(e.host)
	return (ok && (ip.IsLoopback() || ip.IsUnspecified())) || e.host == "localhost" || strings.HasSuffix(e.host, ".localhost")
}

// CheckTarget returns an error if a canonical URL is on the block list or leads back to this service. requestHost is the
// request's Host header, or empty. The error text is worded to follow a field name, as in "long_url leads to ...".
func (s *Site) CheckTarget(canonical, requestHost string) error {
	return s.checkTarget(canonical, endpointOf(requestHost))
}

func (s *Site) checkTarget(canonical string, requested endpoint) error {
	switch to := newEndpoint(target.Host(canonical)); {
	case s.leadsBack(canonical, to, requested):
		return fmt.Errorf("leads back to %s, a domain of this service: use the final target", to.host)
	case s.blocked.Blocks(to.host):
		return fmt.Errorf("leads to %.253s, which is on the block list", to.host)
	}
	return nil
}

// leadsBack reports whether a redirect to a URL would reach this service again, which could cause a loop.
func (s *Site) leadsBack(canonical string, to, requested endpoint) bool {
	if slices.ContainsFunc(s.listeners, to.same) {
		return true
	}
	if d := s.parts.Domains.Verified(to.host); d != nil {
		return domains.Serves(d, canonical)
	}
	return to.same(requested)
}

// location returns the Location header for this visitor. If the redirect is not allowed, it writes an error page and
// returns nil.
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

// firstMatch returns the first targeting rule whose conditions the visitor meets, or nil. A rule with a language is skipped if
// another rule matches with a language that the visitor prefers.
func (v *visit) firstMatch(rules []*pb.Rule) *pb.Rule {
	country := v.parts.Visitors.Country(v.addr)
	languages := acceptedLanguages(v.r.Header)
	matchesCountryAndDevice := func(r *pb.Rule) bool {
		return (r.Country == "" || r.Country == country) && (r.Device == "" || v.parts.Visitors.Agent(v.header("User-Agent")).Matches(r.Device))
	}

	preferred := ""
	for _, l := range languages {
		if slices.ContainsFunc(rules, func(r *pb.Rule) bool { return covers(r.Language, l.tag) && matchesCountryAndDevice(r) }) {
			preferred = l.tag
			break
		}
	}

	for _, r := range rules {
		if (r.Language == "" || covers(r.Language, preferred)) && matchesCountryAndDevice(r) {
			return r
		}
	}
	return nil
}

// maxLanguages bounds the work that one Accept-Language header can cause.
const maxLanguages = 32

type language struct {
	tag    string
	weight float64
}

// acceptedLanguages returns the languages in Accept-Language that have a weight above 0, highest weight first.
func acceptedLanguages(h http.Header) (accepted []language) {
	for item := range strings.SplitSeq(strings.Join(h["Accept-Language"], ","), ",") {
		tag, parameter, _ := strings.Cut(item, ";")
		l := language{strings.TrimSpace(tag), 1}
		if _, weight, weighted := strings.Cut(parameter, "="); weighted {
			l.weight, _ = strconv.ParseFloat(strings.TrimSpace(weight), 64) // 0 if it is not a number
		}
		if l.weight > 0 {
			accepted = append(accepted, l)
		}
		if len(accepted) == maxLanguages {
			break
		}
	}

	slices.SortStableFunc(accepted, func(a, b language) int { return cmp.Compare(b.weight, a.weight) })
	return accepted
}

// covers reports whether tag equals the given language or is a variant of it. For example, es covers es-AR.
func covers(language, tag string) bool {
	n := len(language)
	return n > 0 && (len(tag) == n || (len(tag) > n && tag[n] == '-')) && strings.EqualFold(tag[:n], language)
}
