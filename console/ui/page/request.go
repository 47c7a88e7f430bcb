package page

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// LoadTimeout is how long a page waits for its service calls.
	LoadTimeout = 500 * time.Millisecond
	// minCallTimeout is the minimum timeout of a call. It matters for a call that starts near the end of LoadTimeout because it had
	// to wait for another call.
	minCallTimeout = 80 * time.Millisecond
)

// Request is a request for a view or an action.
type Request struct {
	HTTP *http.Request
	// Header is the header of the response.
	Header http.Header
	// Conn is for generated gRPC clients. Calls are made as Principal.
	Conn      grpc.ClientConnInterface
	Principal *access.Principal
	Now       time.Time
	// Types lists the data types that the node serves.
	Types serve.Types
	// Values has the query of a view, or the form of an action.
	Values url.Values
	// Title and Live come from the view. Load may change them.
	Title string
	Live  Topic
	// Expensive is set by Load if the page is too expensive to refresh every second. It is then refreshed every 30 seconds.
	Expensive bool

	calls    sync.WaitGroup
	mu       sync.Mutex
	firstErr error    // the first error from Request.GoRequired
	missing  []string // see Request.AddMissing
	silent   []string // the names of unresponsive nodes
}

// Context returns the context for calls.
func (r *Request) Context() context.Context { return r.HTTP.Context() }

// Get returns the named query or form value, with surrounding whitespace trimmed.
func (r *Request) Get(name string) string { return strings.TrimSpace(r.Values.Get(name)) }

// Text returns the named value untrimmed, with CRLF converted to LF.
func (r *Request) Text(name string) string {
	return strings.ReplaceAll(r.Values.Get(name), "\r\n", "\n")
}

// Int parses the named value as an integer. It returns 0 if the value is empty.
func (r *Request) Int(name string) (int64, error) {
	n, err := strconv.ParseInt(cmp.Or(r.Get(name), "0"), 10, 64)
	if err != nil {
		return 0, Invalidf("%s must be a whole number", name)
	}
	return n, nil
}

// Uint parses the named value as a non-negative integer. It returns 0 if the value is empty.
func (r *Request) Uint(name string) (uint64, error) {
	n, err := strconv.ParseUint(cmp.Or(r.Get(name), "0"), 10, 64)
	if err != nil {
		return 0, Invalidf("%s must be a whole number, 0 or more", name)
	}
	return n, nil
}

// Duration returns a value such as "90s" as a duration, or 0 if it is empty.
func (r *Request) Duration(name string) (time.Duration, error) {
	d, err := ParseDuration(cmp.Or(r.Get(name), "0"))
	if err != nil || d < 0 {
		return 0, Invalidf("%s must be a duration such as 90s, 15m, 24h or 7d", name)
	}
	return d, nil
}

// ParseDuration is like time.ParseDuration, but also accepts a number of days, such as 7d.
func ParseDuration(text string) (time.Duration, error) {
	if number, ok := strings.CutSuffix(text, "d"); ok {
		days, err := strconv.ParseUint(number, 10, 16) // 16 bits cannot overflow a Duration
		return time.Duration(days) * 24 * time.Hour, err
	}
	return time.ParseDuration(text)
}

// Matches reports whether text contains the "q" parameter, ignoring case.
func (r *Request) Matches(text string) bool {
	return strings.Contains(strings.ToLower(text), strings.ToLower(r.Get("q")))
}

// Back returns the URL of the page from which a form was sent.
func (r *Request) Back() string { return LocalURL(r.Get(FieldBack)) }

// Go runs load in a goroutine to fetch an optional part of the page. If load fails, the page is still shown, and lists the part as
// missing. what is the part's name in that list. The caller must call Wait.
func (r *Request) Go(what string, load func(context.Context) error) {
	r.calls.Go(func() {
		if err := r.runWithTimeout(load); err != nil {
			r.AddMissing(what, Message(err))
		}
	})
}

// GoRequired runs load in a goroutine to fetch a required part of the page. If load fails, Wait returns its error.
func (r *Request) GoRequired(load func(context.Context) error) {
	r.calls.Go(func() {
		err := r.runWithTimeout(load)
		r.mu.Lock()
		defer r.mu.Unlock()
		r.firstErr = cmp.Or(r.firstErr, err)
	})
}

// runWithTimeout calls load with the time that the page has left, and converts a panic to an error.
func (r *Request) runWithTimeout(load func(context.Context) error) (err error) {
	ctx, cancel := context.WithTimeout(r.Context(), max(LoadTimeout-time.Since(r.Now), minCallTimeout))
	defer cancel()
	defer func() {
		if p := recover(); p != nil { // net/http recovers panics only in its own goroutines
			err = fmt.Errorf("internal error: %v", p)
		}
	}()

	if err = load(ctx); err != nil && errors.Is(ctx.Err(), context.DeadlineExceeded) {
		return serve.Errorf(serve.Unavailable, "no response within %v", LoadTimeout)
	}
	return err
}

// Wait waits for the goroutines started by Request.Go and Request.GoRequired, and returns the first error from Request.GoRequired.
func (r *Request) Wait() error {
	r.calls.Wait()
	return r.firstErr
}

// AddMissing records that a part of the page could not be loaded.
func (r *Request) AddMissing(what, why string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.missing = append(r.missing, what+": "+why)
}

// Missing lists the missing parts with their reasons.
func (r *Request) Missing() []string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return slices.Sorted(slices.Values(r.missing))
}

// Lacks reports whether a part failed to load, so that templates can distinguish a failure from an empty list.
func (r *Request) Lacks(what string) bool {
	return slices.ContainsFunc(r.Missing(), func(part string) bool { return strings.HasPrefix(part, what+": ") })
}

// AddUnresponsiveNodes records nodes that did not respond. The page lists them in a warning.
func (r *Request) AddUnresponsiveNodes(nodes ...string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.silent = append(r.silent, nodes...)
}

// SilentNodes lists the nodes that were passed to Request.AddUnresponsiveNodes.
func (r *Request) SilentNodes() string {
	r.mu.Lock()
	defer r.mu.Unlock()
	return strings.Join(slices.Compact(slices.Sorted(slices.Values(r.silent))), ", ")
}

// Invalidf returns the error for bad input.
func Invalidf(format string, args ...any) error { return serve.Invalidf(format, args...) }

// Message returns the user-facing text of err, without the gRPC status prefix.
func Message(err error) string { return status.Convert(err).Message() }

// Into returns a loader, for Request.Go or Request.GoRequired, that stores the response of call(req) in *resp.
func Into[Q, R any](resp *R, call func(context.Context, Q, ...grpc.CallOption) (R, error), req Q) func(context.Context) error {
	return func(ctx context.Context) (err error) {
		*resp, err = call(ctx, req)
		return err
	}
}

// IntoIfFound is like Into, but its loader ignores the errors that IgnoreNotFound ignores.
func IntoIfFound[Q, R any](resp *R, call func(context.Context, Q, ...grpc.CallOption) (R, error), req Q) func(context.Context) error {
	return func(ctx context.Context) error { return IgnoreNotFound(Into(resp, call, req)(ctx)) }
}

// Load runs call(req) as a required part of the page (see Request.GoRequired), and waits for it and for all other calls of r.
func Load[Q, R any](r *Request, call func(context.Context, Q, ...grpc.CallOption) (R, error), req Q) (resp R, _ error) {
	r.GoRequired(Into(&resp, call, req))
	err := r.Wait()
	return resp, err
}
