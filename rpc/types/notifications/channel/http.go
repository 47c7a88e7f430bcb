package channel

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"strconv"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// poster is the part that transports over HTTP share.
type poster struct{ client *webhook.Client }

// Close implements Transport.
func (p poster) Close() { p.client.Close() }

// post sends a request. judge gets each answer that is not a success, with a Result that lacks only the Outcome.
func (p poster) post(ctx context.Context, m *Message, target string, header http.Header, body []byte, judge func(webhook.Response, *Result)) Result {
	if !time.Now().Before(m.Expires) {
		return expired()
	}

	answer, sent, err := p.client.Exchange(ctx, target, header, body)
	switch {
	case err != nil && sent:
		return resultf(Unknown, "no response: %v", err)
	case err != nil:
		return resultf(Retry, "cannot connect: %v", err)
	case answer.Status/100 == 2:
		return Result{Outcome: Sent}
	}

	r := resultf(0, "status %d", answer.Status)
	r.RetryAfter = retryAfter(answer.Header.Get("Retry-After"))
	judge(answer, &r)
	return r
}

// explain adds the provider's own words to the detail of a result.
func (r *Result) explain(words string) { r.Detail = resultf(0, "%s %s", r.Detail, words).Detail }

// byStatus returns the usual meaning of a status that is not a success.
func byStatus(status int) Outcome {
	switch {
	case status == http.StatusUnauthorized, status == http.StatusForbidden:
		return Denied
	case status == http.StatusRequestTimeout, status == http.StatusTooManyRequests, status >= http.StatusInternalServerError:
		return Retry
	}
	return Refused
}

// retryAfter parses the header Retry-After, which has seconds or a date.
func retryAfter(text string) time.Duration {
	const most = time.Hour
	if seconds, err := strconv.ParseUint(text, 10, 32); err == nil {
		return min(time.Duration(seconds)*time.Second, most)
	}

	if at, err := http.ParseTime(text); err == nil {
		return min(max(time.Until(at), 0), most)
	}
	return 0
}

// baseURL returns the URL of a provider without a final slash, or the usual one.
func baseURL(given, usual string) (string, error) {
	if given == "" {
		return usual, nil
	}
	if strings.Contains(given, "?") {
		return "", errors.New("url must not have a query")
	}
	return strings.TrimRight(given, "/"), webhook.CheckURL(given)
}

// secondsLeft returns for how long a push service should keep a message.
func secondsLeft(m *Message) int64 { return max(0, int64(time.Until(m.Expires)/time.Second)) }

// marshal encodes a value that has only texts and numbers. It does not escape HTML, which would waste the room in push messages.
func marshal(value any) []byte {
	var b bytes.Buffer
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	_ = e.Encode(value) // cannot fail for such a value
	return bytes.TrimSuffix(b.Bytes(), []byte("\n"))
}
