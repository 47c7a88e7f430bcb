package redirect

import (
	"context"
	"net/http"
	"net/netip"
	"strings"
	"time"
	"unicode/utf8"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/cache"
	"github.com/holdfastdb/holdfast/rpc/types/links/clicks"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

const (
	// A client may enter maxGuesses wrong passwords for a link, and then one per guessInterval.
	maxGuesses    = 10
	guessInterval = time.Minute
	maxFormBytes  = 4 << 10
)

// visit is the state of one request. Only that request's goroutine uses it.
type visit struct {
	*Site
	w                http.ResponseWriter
	r                *http.Request
	now              time.Time
	addr             netip.Addr
	host             endpoint
	domain           *pb.Domain
	key              cache.Key
	password         string // from a submitted form
	verifiedHash     string // the link's password hash, set once the submitted password has matched it
	preview          bool   // the path ends with +
	missLimitApplies bool   // the limit on unknown codes applies to this client
}

// Serve implements serve.Site.
func (s *Site) Serve(w http.ResponseWriter, r *http.Request, public bool) {
	v := visit{Site: s, w: w, r: r, addr: s.clientAddr(r), host: endpointOf(r.Host)}
	if r.Method == http.MethodOptions || r.Method == http.MethodTrace || r.Method == http.MethodConnect {
		v.rejectMethod()
		return
	}

	if v.isPrefetch() { // the browser repeats the request when the user follows the link
		v.show(pagePrefetch)
		return
	}

	// Read the form before looking up the link. Otherwise a client could send the body slowly and use a link after its takedown.
	if r.Method == http.MethodPost {
		r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
		v.password = r.PostFormValue("password")
	}

	v.now = time.Now()

	// Loopback clients of the API listener are exempt, because they can list all links anyway. A client over the limit is
	// rejected for existing links too; otherwise it could still tell which codes exist.
	v.missLimitApplies = s.missLimiter != nil && (public || !v.addr.IsLoopback())
	if v.missLimitApplies {
		if wait := s.missLimiter.wait(clientOf(v.addr, ""), v.now); wait > 0 {
			v.retryAfter(wait, pageTooManyMisses)
			return
		}
	}

	v.domain = s.parts.Domains.Verified(v.host.host)
	if v.domain == nil {
		v.domain = s.parts.Domains.Default()
	}

	v.key.Domain = domains.StoredName(v.domain)
	path := strings.TrimPrefix(r.URL.Path, "/")
	if (path == "" || path == "/") && v.redirectToFallback(v.domain.RootUrl, "root") {
		return
	}

	v.respond(v.findLenient(path))
}

// maxTrailingPunct is the maximum number of punctuation characters that findLenient strips from the end of a path.
const maxTrailingPunct = 4

// findLenient returns the link for a path. If there is no exact match, it strips the path
// prefix of the base URL, which a proxy may have left in place. Then it strips trailing punctuation, one character at a
// time.
func (v *visit) findLenient(path string) (*cache.Link, error) {
	l, err := v.findAt(path)
	notFound := func() bool { return err != nil && serve.KindOf(err) == serve.NotFound }
	if !notFound() {
		return l, err
	}

	if rest, hasPrefix := strings.CutPrefix(path, v.domain.Folder()); hasPrefix && rest != path {
		path = rest
		l, err = v.findAt(path)
	}

	for n := 0; n < maxTrailingPunct && notFound() && target.HasTrailingPunct(path); n++ {
		_, size := utf8.DecodeLastRuneInString(path)
		path = path[:len(path)-size]
		l, err = v.findAt(path)
	}
	return l, err
}

// findAt returns the link with exactly this path, and sets v.key.Code and v.preview.
func (v *visit) findAt(path string) (*cache.Link, error) {
	v.key.Code, v.preview = strings.CutSuffix(strings.TrimSuffix(path, "/"), "+") // some clients append a slash
	return v.find()
}

// isPrefetch reports whether the browser has marked the request as a prefetch.
func (v *visit) isPrefetch() bool {
	for _, name := range [...]string{"Sec-Purpose", "Purpose", "X-Purpose", "X-Moz"} {
		if purpose := v.header(name); strings.HasPrefix(purpose, "prefetch") || purpose == "preview" {
			return true
		}
	}
	return false
}

// allowsMethod reports whether the link can redirect the request's method. Methods other than GET, HEAD and POST need status
// 307 or 308, which preserve the method.
func (v *visit) allowsMethod(l *cache.Link) bool {
	if m := v.r.Method; m == http.MethodGet || m == http.MethodHead || m == http.MethodPost {
		return true
	}
	return (l.Status == http.StatusTemporaryRedirect || l.Status == http.StatusPermanentRedirect) && l.PasswordHash() == "" && !v.preview
}

func (v *visit) rejectMethod() {
	v.w.Header().Set("Allow", "GET, HEAD, POST")
	v.show(pageMethod)
}

// respond writes the response for the result of find.
func (v *visit) respond(l *cache.Link, err error) {
	if err != nil {
		v.fail(err)
	} else {
		v.follow(l)
	}
}

// clientAddr returns the visitor's IP address, using X-Forwarded-For if there are trusted proxies.
func (s *Site) clientAddr(r *http.Request) netip.Addr {
	if s.forwarded != nil {
		addr, _ := netip.ParseAddr(s.forwarded(r))
		return addr
	}
	addr, _ := forwarded.Parse(r.RemoteAddr)
	return addr
}

// header returns a header of the request by its canonical name.
func (v *visit) header(name string) string {
	if values := v.r.Header[name]; len(values) > 0 {
		return values[0]
	}
	return ""
}

// isPreviewOrHead reports whether the request is a preview or a HEAD request, neither of which counts as a click.
func (v *visit) isPreviewOrHead() bool { return v.preview || v.r.Method == http.MethodHead }

var errNoLink = fsm.Errorf(fsm.NotFound, "no link can have this address")

// find returns the link for v.key, from the cache if possible.
func (v *visit) find() (*cache.Link, error) {
	// A cached link does not know how many clicks are left. If the link has a click limit, the cached copy can therefore be used only
	// when admit runs next, because admit checks the limit in the shard.
	if l := v.cache.Get(v.key, v.now); l != nil {
		admitIsNext := !v.isPreviewOrHead() && l.PasswordHash() == v.verifiedHash
		if !l.Limited() || admitIsNext {
			return l, nil
		}
	}

	if v.key.Code == "" || serve.CheckLongText("code", v.key.Code, domains.MaxAlias) != nil {
		return nil, errNoLink
	}
	return v.cache.Load(v.r.Context(), v.key)
}

// fail responds to a request whose link is unknown or cannot be read.
func (v *visit) fail(err error) {
	if serve.KindOf(err) != serve.NotFound {
		v.retryAfter(time.Second, pageUnavailable)
		return
	}

	if v.missLimitApplies {
		v.missLimiter.charge(clientOf(v.addr, ""), v.key, v.now)
	}

	v.notFound()
}

// follow responds to a request for an existing link. It checks the link's state, the method and the password, then
// chooses the target, and finally enforces the click limit.
func (v *visit) follow(l *cache.Link) {
	switch {
	case !l.Usable(v.dataTime()):
		v.show(pageGone)
		return
	case !v.allowsMethod(l):
		v.rejectMethod()
		return
	case v.preview && (l.Limited() || l.PasswordHash() != ""):
		v.showPreview("")
		return
	case l.PasswordHash() != "" && l.PasswordHash() != v.verifiedHash:
		// Verifying can take seconds, during which the link may expire or be taken down, so it is read again.
		if v.checkPassword(l.PasswordHash()) {
			v.verifiedHash = l.PasswordHash()
			v.now = time.Now()
			v.respond(v.find())
		}
		return
	}

	switch to := v.location(l); {
	case to == nil: // location has already responded
	case v.preview:
		v.showPreview(to[0])
	case !l.Limited():
		v.redirectAndRecord(l, to, false)
	case v.isPreviewOrHead():
		v.showPreview("")
	default:
		v.admit(l.PasswordHash())
	}
}

// checkPassword reports whether the visitor has sent the correct password. If not, it writes the response.
func (v *visit) checkPassword(hash string) bool {
	if v.r.Method != http.MethodPost {
		v.show(pagePassword)
		return false
	}

	// The token is taken first, so that parallel guesses cannot exceed the limit.
	c := clientOf(v.addr, hash)
	if wait := v.passwordLimiter.take(c, v.now); wait > 0 {
		v.retryAfter(wait, pageTooManyGuesses)
		return false
	}

	ctx, cancel := context.WithTimeout(v.r.Context(), serve.RequestTimeout)
	defer cancel()

	correct, err := v.parts.Passwords.Verify(ctx, hash, v.password)
	if err == nil && !correct {
		v.show(pageWrongPassword)
		return false
	}

	// Only a wrong password costs a token.
	v.passwordLimiter.refund(c)
	if err != nil {
		v.fail(err)
	}
	return correct
}

// admit handles a click on a link with a click limit. It redirects only after the shard has counted the click, and uses
// the link that the shard returns instead of the cached one.
func (v *visit) admit(hash string) {
	ctx, cancel := context.WithTimeout(v.r.Context(), serve.RequestTimeout)
	defer cancel()

	a := &pb.Address{Domain: v.key.Domain, Code: v.key.Code}
	out, err := shards.OneShot(v.node).DoAtAddress(ctx, a, links.OpAdmit, &pb.Admit{Address: a, PasswordHash: hash})
	if err != nil {
		v.fail(err)
		return
	}

	l := cache.FromStored(out.Link)
	if l.Gone || !out.Counted {
		v.cache.Forget(v.key) // later visits reload the link and are rejected without a write to the shard
	}

	switch {
	case out.Counted:
		if to := v.location(l); to != nil {
			v.redirectAndRecord(l, to, true)
		}
	case l.Gone:
		v.show(pageGone)
	default: // the password has just changed
		v.show(pagePassword)
	}
}

// redirectAndRecord redirects the visitor and records the click. admitted means that the shard has already counted it.
func (v *visit) redirectAndRecord(l *cache.Link, to []string, admitted bool) {
	status := int(l.Status)
	caching := noStore
	referrer := originOnly

	switch {
	case l.PasswordHash() != "" || (v.password != "" && len(v.r.PostForm) == 1):
		// After a 307 or 308, the browser would post the password to the target, so use 303, even if the link's password has since been
		// removed. A form with other fields is not the password form, and is meant for the target.
		status = http.StatusSeeOther
		referrer = noReferrer
	case l.Conditions == nil && (status == http.StatusMovedPermanently || status == http.StatusPermanentRedirect):
		caching = cacheBriefly
	}

	if !v.isPreviewOrHead() {
		v.parts.Clicks.Record(clicks.Click{
			Link: &l.Ref, At: v.dataTime(), Addr: v.addr, Admitted: admitted,
			UserAgent: v.header("User-Agent"), Referrer: v.header("Referer"), AcceptLanguage: v.header("Accept-Language"),
		})
	}

	v.redirects.Inc()
	v.redirect(status, to, caching, referrer)
}

// dataTime returns the time of the visit for expiry and statistics; see serve.Now.
func (v *visit) dataTime() time.Time { return serve.Now(v.node) }
