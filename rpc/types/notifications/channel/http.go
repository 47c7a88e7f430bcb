package channel

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// httpTransport is embedded by all transports that use HTTP, and implements what they have in common.
type httpTransport struct{ client *webhook.Client }

// Close implements Transport.
func (p httpTransport) Close() { p.client.Close() }

// post sends a request. For a non-2xx response, it derives a Result from the status and the header, and then calls classify to refine
// it.
func (p httpTransport) post(ctx context.Context, m *Message, target string, header http.Header, body []byte, classify func(webhook.Response, *Result)) Result {
	if !time.Now().Before(m.Expires) {
		return expiredResult()
	}

	resp, err := p.client.Exchange(ctx, target, header, body)
	return resultOf(resp, err, classify)
}

// resultOf converts the outcome of a request to a Result, as httpTransport.post describes.
func resultOf(resp webhook.Response, err error, classify func(webhook.Response, *Result)) Result {
	switch {
	case resp.Status == 0 && resp.Sent:
		return resultf(Unknown, "no response: %v", err)
	case resp.Status == 0:
		return resultf(Retry, "cannot connect: %v", err).withScope(ScopeProvider)
	case resp.Status/100 == 2:
		return Result{Outcome: Sent}
	}

	statusText := fmt.Sprint("status ", resp.Status)
	result := Result{Outcome: outcomeForStatus(resp.Status), Detail: statusText, Code: resp.Status, RetryAfter: resp.RetryAfter()}
	classify(resp, &result)

	// The body is not in the provider's documented format, or the provider has none.
	if result.Detail == statusText {
		result.appendDetail(string(resp.Body))
	}
	return result
}

// appendDetail appends the provider's error message to the result's detail.
func (r *Result) appendDetail(msg string) { r.Detail = resultf(0, "%s %s", r.Detail, msg).Detail }

// outcomeForStatus returns the default outcome for a non-2xx status.
func outcomeForStatus(status int) Outcome {
	switch {
	case status == http.StatusUnauthorized, status == http.StatusForbidden:
		return Denied
	case webhook.IsTemporary(status), status < http.StatusBadRequest: // a redirect means that the URL is wrong
		return Retry
	}
	return Rejected
}

// baseURL returns a provider's URL without a trailing slash, or the default URL if none is configured.
func baseURL(given, defaultURL string) (string, error) {
	if given == "" {
		return defaultURL, nil
	}
	if strings.Contains(given, "?") {
		return "", errors.New("url must not have a query")
	}
	return strings.TrimRight(given, "/"), webhook.CheckURL(given)
}

// secondsLeft returns the message's remaining TTL, for the push service.
func secondsLeft(m *Message) int64 { return max(0, int64(time.Until(m.Expires)/time.Second)) }

// marshal encodes a value that contains only strings and numbers as JSON. It does not escape HTML, which would waste payload
// space in push messages.
func marshal(value any) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	_ = e.Encode(value) // cannot fail for such a value
	return bytes.TrimSuffix(b.Bytes(), []byte("\n"))
}
