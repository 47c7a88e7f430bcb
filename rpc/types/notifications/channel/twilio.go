package channel

import (
	"cmp"
	"context"
	"crypto/hmac"
	"crypto/sha1"
	"encoding/base64"
	"encoding/json"
	"encoding/xml"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"unicode/utf16"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// The maximum sizes of an SMS and of a call's TwiML, in UTF-16 code units.
const maxSMS, maxTwiML = 1600, 4000

// maxValiditySeconds is the longest time for which Twilio queues a message, in seconds.
const maxValiditySeconds = 36_000

type twilio struct {
	httpTransport
	url, from, authorization string
}

var twilioSecret = regexp.MustCompile(`^(\w+):(\S+)$`)

func openTwilio(p *pb.Provider, dial webhook.Dialer) (Transport, error) {
	parts := twilioSecret.FindStringSubmatch(p.Secret)
	if parts == nil {
		return nil, errors.New("secret must be the account SID and the auth token, as in AC123:456")
	}
	if p.From == "" {
		return nil, errors.New("from must be the number that sends, such as +15005550006")
	}

	base, err := baseURL(p.Url, "https://api.twilio.com")
	if err != nil {
		return nil, err
	}

	authorization := "Basic " + base64.StdEncoding.EncodeToString([]byte(p.Secret))
	return &twilio{httpTransport{webhook.NewClient(dial)}, base + "/2010-04-01/Accounts/" + parts[1], p.From, authorization}, nil
}

// textOf returns the text of an SMS, or the TwiML of a call.
func textOf(m *Message) string {
	text := cmp.Or(m.Body, m.Title)
	if m.Channel != pb.Voice {
		return text
	}

	var twiML strings.Builder
	twiML.WriteString("<Response><Say")
	if locale := voiceLocale(m.Language, m.UserLanguage); locale != "" {
		twiML.WriteString(` language="` + locale + `"`)
	}

	twiML.WriteString(">")
	_ = xml.EscapeText(&twiML, []byte(text)) // a Builder never fails
	twiML.WriteString("</Say></Response>")
	return twiML.String()
}

// Fits implements Transport.
func (*twilio) Fits(m *Message) bool {
	size := len(utf16.Encode([]rune(textOf(m))))
	return size <= maxSMS || (m.Channel == pb.Voice && size <= maxTwiML)
}

// Send implements Transport.
func (t *twilio) Send(ctx context.Context, m *Message) Result {
	form := url.Values{"From": {t.from}, "To": {m.Address}, "StatusCallback": {m.Callback}}
	resource := "/Messages.json"

	if m.Channel == pb.Voice {
		resource = "/Calls.json"
		form.Set("Twiml", textOf(m))
	} else {
		form.Set("Body", textOf(m))
		form.Set("ValidityPeriod", strconv.FormatInt(min(max(secondsLeft(m), 1), maxValiditySeconds), 10))
	}

	header := http.Header{"Authorization": {t.authorization}, "Content-Type": {"application/x-www-form-urlencoded"}}
	return t.post(ctx, m, t.url+resource, header, []byte(form.Encode()), classifyTwilio)
}

func classifyTwilio(resp webhook.Response, result *Result) {
	var body struct {
		Code    int
		Message string
	}

	_ = json.Unmarshal(resp.Body, &body) // if the body has no code, the HTTP status determines the outcome
	if body.Code != 0 {
		result.appendDetail(strconv.Itoa(body.Code) + " " + body.Message)
	}

	const serviceUnavailable = 20503 // Twilio did not process the request
	switch {
	case body.Code == serviceUnavailable:
		result.Outcome = Retry
	case resp.Status >= http.StatusInternalServerError: // the message may have been sent, and Twilio has no idempotency keys
		result.Outcome = Unknown
	case IsGoneCode(strconv.Itoa(body.Code)):
		result.Outcome = Gone
	case resp.Status == http.StatusNotFound: // the URL or the account is wrong
		result.Outcome = Retry
	}

	if IsStopCode(strconv.Itoa(body.Code)) {
		result.Scope = ScopeOptOut
	}
}

// IsGoneCode reports whether a Twilio error code means that a number is unsubscribed, invalid or not mobile.
func IsGoneCode(code string) bool { return code == "21610" || code == "21211" || code == "21614" }

// IsStopCode reports whether a Twilio error code means that the recipient has replied STOP.
func IsStopCode(code string) bool { return code == "21610" }

// SignedByTwilio reports whether a callback has a valid Twilio signature. target is the callback URL that Twilio was given.
func SignedByTwilio(secret, target string, form url.Values, signature string) bool {
	_, token, _ := strings.Cut(secret, ":")
	mac := hmac.New(sha1.New, []byte(token))
	mac.Write([]byte(target))

	for _, name := range slices.Sorted(maps.Keys(form)) {
		for _, value := range slices.Sorted(slices.Values(form[name])) {
			mac.Write([]byte(name + value))
		}
	}
	return token != "" && hmac.Equal([]byte(signature), []byte(base64.StdEncoding.EncodeToString(mac.Sum(nil))))
}
