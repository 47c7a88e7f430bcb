package sqs

import (
	"cmp"
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"net/http"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// This file verifies AWS Signature Version 4, as far as the JSON protocol uses it. AWS's libraries can sign requests but cannot verify
// them.

const (
	algorithm  = "AWS4-HMAC-SHA256"
	dateLayout = "20060102T150405Z"
	// maxSkew is the allowed clock skew between a signature and the node. A captured request can be replayed within this window.
	maxSkew = 15 * time.Minute
)

// authorizationForm accepts only lower-case header names, so that a header cannot be listed in several spellings.
var authorizationForm = regexp.MustCompile(`^` + algorithm +
	` Credential=([^/,]{0,128})/(\d{8})/([\w-]{1,64})/(\w{1,64})/aws4_request, ?SignedHeaders=([a-z0-9_;.-]{1,1000}), ?Signature=([0-9a-f]{64})$`)

// authorization is a parsed Authorization header.
type authorization struct {
	keyID, day, region, service, signedHeaders, signature string
}

func authorizationOf(r *http.Request) (_ authorization, ok bool) {
	m := authorizationForm.FindStringSubmatch(r.Header.Get("Authorization"))
	if m == nil {
		return authorization{}, false
	}
	return authorization{m[1], m[2], m[3], m[4], m[5], m[6]}, true
}

// regionOf returns the region that the client has configured. Any region is accepted.
func regionOf(r *http.Request) string {
	a, _ := authorizationOf(r)
	return cmp.Or(a.region, "us-east-1")
}

// signatureOf implements serve.SignedPort.Signature.
func signatureOf(r *http.Request, body func() ([]byte, error)) (*access.Signature, error) {
	if r.Header.Get("Authorization") == "" {
		return nil, nil //nolint:nilnil // see serve.SignedPort
	}

	a, ok := authorizationOf(r)
	if !ok {
		return nil, fail(incompleteSignature, "the header Authorization is no signature of the kind %s; API keys do not work on this port", algorithm)
	}

	return &access.Signature{AccessKeyID: a.keyID, Verify: func(secret string) error {
		if err := a.checkScope(r); err != nil {
			return err
		}

		payload, err := body()
		if err != nil {
			return err
		}
		if !hmac.Equal([]byte(a.signature), []byte(a.sign(r, payload, secret))) {
			return fail(wrongSignature, "the signature does not match: check the secret access key, and that no proxy changes Host or other signed headers")
		}
		return nil
	}}, nil
}

// checkScope returns an error unless a signature is recent and covers everything that determines the request's effect.
func (a *authorization) checkScope(r *http.Request) error {
	date := r.Header.Get("X-Amz-Date")
	at, err := time.Parse(dateLayout, date)
	switch {
	case err != nil || !strings.HasPrefix(date, a.day):
		return fail(wrongSignature, "the header X-Amz-Date must have a time on the day in the credential")
	case time.Since(at).Abs() > maxSkew: // SDKs recognize the prefix "Signature expired" and correct their clock offset
		return fail(wrongSignature, "Signature expired: %s is more than %v from the node's time", date, maxSkew)
	case a.service != "sqs":
		return fail(wrongSignature, "the signature is for the service %s, not for sqs", a.service)
	case r.URL.RawQuery != "":
		return fail(wrongSignature, "a signed request must have no query")
	}

	signed := strings.Split(a.signedHeaders, ";")
	for _, name := range []string{"host", "x-amz-date", "x-amz-target"} {
		if isSent := name == "host" || r.Header.Get(name) != ""; isSent && !slices.Contains(signed, name) {
			return fail(wrongSignature, "the signature must cover the header %s", name)
		}
	}

	if len(slices.Compact(slices.Sorted(slices.Values(signed)))) < len(signed) { // duplicates would let a short request expand into a long string to sign
		return fail(wrongSignature, "the signature names a header twice")
	}
	return nil
}

// sign returns the signature that a request must have.
func (a *authorization) sign(r *http.Request, payload []byte, secret string) string {
	// Signature Version 4 escapes the path twice. Escaping only "%" is enough, because queue URLs contain no other character that the
	// second pass would change.
	path := strings.ReplaceAll(cmp.Or(r.URL.EscapedPath(), "/"), "%", "%25")
	lines := []string{r.Method, path, ""}
	for name := range strings.SplitSeq(a.signedHeaders, ";") {
		lines = append(lines, name+":"+headerValue(r, name))
	}

	lines = append(lines, "", a.signedHeaders, hashOf(payload))
	scope := []string{a.day, a.region, a.service, "aws4_request"}

	text := []string{algorithm, r.Header.Get("X-Amz-Date"), strings.Join(scope, "/"), hashOf([]byte(strings.Join(lines, "\n")))}
	key := []byte("AWS4" + secret)
	for _, part := range append(scope, strings.Join(text, "\n")) {
		mac := hmac.New(sha256.New, key)
		mac.Write([]byte(part))
		key = mac.Sum(nil)
	}
	return hex.EncodeToString(key)
}

// headerValue returns the canonical form of a header.
func headerValue(r *http.Request, name string) string {
	switch name { // net/http keeps these apart from the other headers
	case "host":
		return r.Host
	case "transfer-encoding":
		return strings.Join(r.TransferEncoding, ",")
	case "content-length":
		return strconv.FormatInt(r.ContentLength, 10)
	}

	var values []string
	for _, value := range r.Header.Values(name) {
		values = append(values, strings.Join(strings.Fields(value), " "))
	}
	return strings.Join(values, ",")
}

func hashOf(b []byte) string {
	sum := sha256.Sum256(b)
	return hex.EncodeToString(sum[:])
}
