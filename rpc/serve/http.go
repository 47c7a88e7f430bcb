package serve

import (
	"bytes"
	"cmp"
	"context"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/go-json-experiment/json/jsontext"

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
func SanitizeJSON(text []byte) []byte {
	if utf8.Valid(text) && !surrogate.Match(text) {
		return text
	}

	value := jsontext.Value(bytes.ToValidUTF8(text, []byte("\uFFFD")))
	if value.Format(jsontext.AllowInvalidUTF8(true), jsontext.AllowDuplicateNames(true)) != nil {
		return text
	}
	return value
}

// surrogate matches an escaped UTF-16 surrogate, which may be unpaired.
var surrogate = regexp.MustCompile(`(?i)\\ud[89a-f]`)

// ReplaceNonFinite returns a copy of a JSON text with token in place of the numbers NaN, Infinity and -Infinity. They are not valid JSON,
// but Python's encoder writes them by default.
func ReplaceNonFinite(text []byte, token string) []byte {
	replaced := make([]byte, 0, len(text))
	inString := false
	for len(text) > 0 {
		if size := nonFiniteLength(text); size > 0 && !inString {
			replaced = append(replaced, token...)
			text = text[size:]
			continue
		}

		next := text[:1]
		switch text[0] {
		case '"':
			inString = !inString
		case '\\':
			next = text[:min(2, len(text))]
		}
		replaced = append(replaced, next...)
		text = text[len(next):]
	}
	return replaced
}

// nonFiniteLength returns the length of the NaN or infinity at the start of text, or 0.
func nonFiniteLength(text []byte) int {
	for _, word := range [...]string{"NaN", "Infinity", "-Infinity"} {
		if len(text) >= len(word) && string(text[:len(word)]) == word {
			return len(word)
		}
	}
	return 0
}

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

// CheckQuery returns an Invalid error if an HTTP request has a query parameter that is empty, is repeated or is not one of names.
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
	return CheckNoEmptyParameter(query)
}

// CheckNoEmptyParameter returns an Invalid error if a query has a parameter without a value. An empty filter, condition or scope would
// count as absent, so a client with an unset variable would read or change more than it intends. The parameters in exempt may be empty.
func CheckNoEmptyParameter(query url.Values, exempt ...string) error {
	for name, values := range query {
		isCursor := name == "page_token" || name == "pageToken" || name == "cursor" // pagination loops start with an empty one
		if !isCursor && !slices.Contains(exempt, name) && slices.Contains(values, "") {
			return Invalidf("the parameter %.64q is empty: give it a value, or leave it out", name)
		}
	}
	return nil
}
