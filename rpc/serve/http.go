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

// WithDenialStatus returns a context that records whether a REST client wants a denied rate limit check to return HTTP
// status 429.
func WithDenialStatus(ctx context.Context, wanted bool) context.Context {
	return context.WithValue(ctx, denialKey{}, wanted)
}

// WantsDenialStatus reports whether the REST client wants status 429 for a denied rate limit check; see WithDenialStatus.
func WantsDenialStatus(ctx context.Context) bool {
	wanted, _ := ctx.Value(denialKey{}).(bool)
	return wanted
}

// SanitizeJSON replaces invalid UTF-8 and unpaired surrogates in the strings of a JSON value with U+FFFD. It returns
// malformed JSON unchanged.
//
// Some strings in a rate limit check come from the very clients that are being limited. If invalid characters made the
// check fail, a service that fails open would let those clients bypass the limit.
func SanitizeJSON(text []byte) []byte {
	if utf8.Valid(text) && !surrogate.Match(text) {
		return text
	}

	d := json.NewDecoder(bytes.NewReader(text))
	d.UseNumber()

	var value any
	if d.Decode(&value) != nil {
		return text
	}

	encoded, err := json.Marshal(value)
	if err != nil {
		return text
	}
	return encoded
}

// surrogate matches an escaped UTF-16 surrogate, which may be unpaired.
var surrogate = regexp.MustCompile(`(?i)\\ud[89a-f]`)

type trustKey struct{}

// WithTrust returns a context in which Trust calls f.
func WithTrust(ctx context.Context, f func(*access.Principal) error) context.Context {
	return context.WithValue(ctx, trustKey{}, f)
}

// Trust exempts the connection from the limits for unauthenticated clients and charges the request to the account of p.
// It grants no permissions. A public operation in Type.Transfers calls Trust after it has accepted a request. It returns
// fsm.ErrOverloaded if the account has too many connections.
func Trust(ctx context.Context, p *access.Principal) error {
	if f, ok := ctx.Value(trustKey{}).(func(*access.Principal) error); ok {
		return f(p)
	}
	return nil
}

// CheckQuery returns an Invalid error if an HTTP request has a query parameter that is repeated or is not one of names.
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
