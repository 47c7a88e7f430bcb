package serve

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

type denialKey struct{}

// WithDenialStatus returns a context that records whether a REST client wants denials as HTTP status 429.
func WithDenialStatus(ctx context.Context, wanted bool) context.Context {
	return context.WithValue(ctx, denialKey{}, wanted)
}

// WantsDenialStatus returns the value set by WithDenialStatus.
func WantsDenialStatus(ctx context.Context) bool {
	wanted, _ := ctx.Value(denialKey{}).(bool)
	return wanted
}

// ReadableJSON replaces invalid characters in the strings of a JSON value. Some of these strings come from the clients
// that are being limited. If such a check failed, the service might allow the request.
func ReadableJSON(text []byte) []byte {
	if utf8.Valid(text) && !surrogate.Match(text) {
		return text
	}

	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()

	var value any
	if d.Decode(&value) != nil {
		return text
	}

	again, err := json.Marshal(value)
	if err != nil {
		return text
	}
	return again
}

// surrogate matches an escaped UTF-16 surrogate, which may lack its other half.
var surrogate = regexp.MustCompile(`(?i)\\ud[89a-f]`)

type trustKey struct{}

// WithTrust returns a context in which Trust calls f.
func WithTrust(ctx context.Context, f func(*access.Principal) error) context.Context {
	return context.WithValue(ctx, trustKey{}, f)
}

// Trust is for a public operation in Type.Transfers that has accepted a request. It lifts the limits for unauthenticated clients
// from the connection, and charges the request to the account of p. It gives no rights. It returns an fsm.ErrOverloaded if the
// account has too many connections.
func Trust(ctx context.Context, p *access.Principal) error {
	if f, ok := ctx.Value(trustKey{}).(func(*access.Principal) error); ok {
		return f(p)
	}
	return nil
}

// CheckQuery refuses an HTTP request with other query parameters than the named ones, or with one of them twice.
func CheckQuery(r *http.Request, names ...string) error {
	query, err := url.ParseQuery(r.URL.RawQuery)
	if err != nil {
		return Invalidf("the query of the URL: %v", err)
	}

	for name, values := range query {
		if !slices.Contains(names, name) || len(values) > 1 {
			return Invalidf("unknown or repeated query parameter %.64q: this call takes %s", name, cmp.Or(strings.Join(names, ", "), "none"))
		}
	}
	return nil
}
