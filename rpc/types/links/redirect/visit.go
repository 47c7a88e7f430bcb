package redirect

import (
	"context"
	"net/http"
	"net/netip"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/holdfastdb/holdfast/rpc/types/links/target"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/forwarded"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/cache"
	"github.com/holdfastdb/holdfast/rpc/types/links/clicks"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

const (
	// A client may enter maxGuesses wrong passwords for a link, and then one in each guessInterval.
	maxGuesses    = 10
	guessInterval = time.Minute
	maxFormBytes  = 4 << 10
)

// visit is one request.
type visit struct {
	*Site
	w        http.ResponseWriter
	r        *http.Request
	now      time.Time
	addr     netip.Addr
	host     endpoint
	domain   *pb.Domain
	key      cache.Key
	password string // from a submitted form
	unlocked string // the hash that the password has matched
	preview  bool
	metered  bool // the limit on misses applies
}

// Serve implements serve.Site.
func (s *Site) Serve(w http.ResponseWriter, r *http.Request, public bool) {
	v := visit{Site: s, w: w, r: r, addr: s.clientAddr(r), host: endpointOf(r.Host)}
	if r.Method == http.MethodOptions || r.Method == http.MethodTrace || r.Method == http.MethodConnect {
		v.refuseMethod()
		return
	}

	if v.isPrefetch() { // the browser asks again when the person follows the link
		v.show(pagePrefetch)
		return
	}

	if r.Method == http.MethodPost { // before the link is read, so that a slow body cannot outlast a takedown
		r.Body = http.MaxBytesReader(w, r.Body, maxFormBytes)
		v.password = r.PostFormValue("password")
	}

	v.now = time.Now()

	// Local callers of the API can list all links anyway. Other clients over the limit are refused existing links too,
	// or they could still tell which codes exist.
	if v.metered = s.misses != nil && (public || !v.addr.IsLoopback()); v.metered {
		if wait := s.misses.wait(clientOf(v.addr, ""), v.now); wait > 0 {
			v.retryAfter(wait, pageMisses)
			return
		}
	}

	if v.domain = s.parts.Domains.Own(v.host.host); v.domain == nil {
		v.domain = s.parts.Domains.Default()
	}

	v.key.Domain = domains.Stored(v.domain)
	path := strings.TrimPrefix(r.URL.Path, "/")
	if (path == "" || path == "/") && v.leave(v.domain.RootUrl, "root") {
		return
	}

	v.answer(v.findNear(path))
}

// maxClinging is the number of characters that findNear drops from the end of a path.
const maxClinging = 4

// findNear returns the link of a path. If there is none, it drops the path of the base URL, which a proxy may have left there,
// and then one character after the other that may cling to the code.
func (v *visit) findNear(path string) (*cache.Link, error) {
	l, err := v.findAt(path)
	missing := func() bool { return err != nil && serve.KindOf(err) == serve.NotFound }
	if !missing() {
		return l, err
	}

	if rest, below := strings.CutPrefix(path, v.domain.Folder()); below && rest != path {
		path = rest
		l, err = v.findAt(path)
	}

	for n := 0; n < maxClinging && missing() && target.EndsClinging(path); n++ {
		_, size := utf8.DecodeLastRuneInString(path)
		path = path[:len(path)-size]
		l, err = v.findAt(path)
	}
	return l, err
}

// findAt returns the link that a path names.
func (v *visit) findAt(path string) (*cache.Link, error) {
	v.key.Code, v.preview = strings.CutSuffix(strings.TrimSuffix(path, "/"), "+") // some programs add a slash
	return v.find()
}

// isPrefetch reports whether a browser says that it loads the link in advance.
func (v *visit) isPrefetch() bool {
	for _, name := range [...]string{"Sec-Purpose", "Purpose", "X-Purpose", "X-Moz"} {
		if purpose := v.header(name); strings.HasPrefix(purpose, "prefetch") || purpose == "preview" {
			return true
		}
	}
	return false
}

// takesMethod reports whether a link can redirect the request. Only 307 and 308 pass on every method.
func (v *visit) takesMethod(l *cache.Link) bool {
	if m := v.r.Method; m == http.MethodGet || m == http.MethodHead || m == http.MethodPost {
		return true
	}
	return (l.Status == http.StatusTemporaryRedirect || l.Status == http.StatusPermanentRedirect) && l.PasswordHash() == "" && !v.preview
}

func (v *visit) refuseMethod() {
	v.w.Header().Set("Allow", "GET, HEAD, POST")
	v.show(pageMethod)
}

// answer follows the link that find has returned.
func (v *visit) answer(l *cache.Link, err error) {
	if err != nil {
		v.fail(err)
	} else {
		v.follow(l)
	}
}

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

// looksOnly reports whether the request is no click.
func (v *visit) looksOnly() bool { return v.preview || v.r.Method == http.MethodHead }

var errNoLink = fsm.Errorf(fsm.NotFound, "no link can have this address")

func (v *visit) find() (*cache.Link, error) {
	// A copy does not know whether clicks are left. That does not matter if admit is the next step.
	if l := v.cache.Get(v.key, v.now); l != nil && (!l.Limited() || (!v.looksOnly() && l.PasswordHash() == v.unlocked)) {
		return l, nil
	}
	if v.key.Code == "" || serve.CheckLongText("code", v.key.Code, domains.MaxAlias) != nil {
		return nil, errNoLink
	}
	return v.cache.Load(v.r.Context(), v.key)
}

// fail answers a request whose link is unknown or cannot be read.
func (v *visit) fail(err error) {
	if serve.KindOf(err) != serve.NotFound {
		v.retryAfter(time.Second, pageUnavailable)
		return
	}

	if v.metered {
		v.misses.charge(clientOf(v.addr, ""), v.key, v.now)
	}

	v.notFound()
}

// follow checks switch, time, click limit, password and rules, in this order.
func (v *visit) follow(l *cache.Link) {
	switch {
	case !l.Open(v.now):
		v.show(pageGone)
		return
	case !v.takesMethod(l):
		v.refuseMethod()
		return
	case v.preview && (l.Limited() || l.PasswordHash() != ""):
		v.showPreview("")
		return
	case l.PasswordHash() != "" && l.PasswordHash() != v.unlocked:
		if v.unlock(l.PasswordHash()) { // this can take seconds, in which the link may expire or be taken down
			v.unlocked = l.PasswordHash()
			v.now = time.Now()
			v.answer(v.find())
		}
		return
	}

	switch to := v.location(l); {
	case to == nil:
	case v.preview:
		v.showPreview(to[0])
	case !l.Limited():
		v.pass(l, to, false)
	case v.looksOnly():
		v.showPreview("")
	default:
		v.admit(l.PasswordHash())
	}
}

// unlock reports whether the visitor has sent the right password. If not, it answers the request.
func (v *visit) unlock(hash string) bool {
	if v.r.Method != http.MethodPost {
		v.show(pagePassword)
		return false
	}

	// The token is taken first, so that parallel guesses cannot exceed the limit.
	c := clientOf(v.addr, hash)
	if wait := v.guesses.take(c, v.now); wait > 0 {
		v.retryAfter(wait, pageGuesses)
		return false
	}

	ctx, cancel := context.WithTimeout(v.r.Context(), serve.RequestTimeout)
	defer cancel()

	right, err := v.parts.Passwords.Verify(ctx, hash, v.password)
	if err == nil && !right {
		v.show(pageWrongPassword)
		return false
	}

	v.guesses.refund(c)
	if err != nil {
		v.fail(err)
	}
	return right
}

// admit redirects only if the shard confirms that it has counted the click. It uses the link that the shard returns.
func (v *visit) admit(hash string) {
	ctx, cancel := context.WithTimeout(v.r.Context(), serve.RequestTimeout)
	defer cancel()

	a := &pb.Address{Domain: v.key.Domain, Code: v.key.Code}
	out, err := shards.Once(v.node).At(ctx, a, links.OpAdmit, &pb.Admit{Address: a, PasswordHash: hash})
	if err != nil {
		v.fail(err)
		return
	}

	l := cache.Compact(out.Link)
	if l.Gone || !out.Counted {
		v.cache.Forget(v.key) // the next copy refuses visitors without a write in the shard
	}

	switch {
	case out.Counted:
		if to := v.location(l); to != nil {
			v.pass(l, to, true)
		}
	case l.Gone:
		v.show(pageGone)
	default: // the password has just changed
		v.show(pagePassword)
	}
}

// pass redirects the visitor and records the click.
func (v *visit) pass(l *cache.Link, to []string, admitted bool) {
	status := int(l.Status)
	caching := noStore
	referrer := originOnly

	switch {
	case l.PasswordHash() != "" || (v.password != "" && len(v.r.PostForm) == 1):
		// After 307 or 308, the browser would send the password to the target, even one that the link no longer has.
		// A form with other fields is not ours, and is meant for the target.
		status = http.StatusSeeOther
		referrer = noReferrer
	case l.Conditions == nil && (status == http.StatusMovedPermanently || status == http.StatusPermanentRedirect):
		caching = briefly
	}

	if !v.looksOnly() {
		v.parts.Clicks.Record(clicks.Click{
			Link: &l.Ref, At: v.now, Addr: v.addr, Admitted: admitted,
			UserAgent: v.header("User-Agent"), Referrer: v.header("Referer"), AcceptLanguage: v.header("Accept-Language"),
		})
	}

	v.redirects.Inc()
	v.redirect(status, to, caching, referrer)
}
