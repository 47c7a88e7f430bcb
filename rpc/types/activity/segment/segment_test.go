package segment

import (
	"encoding/json"
	"net/netip"
	"testing"
	"unicode/utf8"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/holdfastdb/holdfast/rpc/serve/visitor"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

func hasName(value any, name string) bool {
	switch v := value.(type) {
	case map[string]any:
		for key, inner := range v {
			if key == name || hasName(inner, name) {
				return true
			}
		}
	case []any:
		for _, inner := range v {
			if hasName(inner, name) {
				return true
			}
		}
	}

	return false
}

// Whatever is sent, a stored event can be read by strict parsers, and fits into a page.
func FuzzParse(f *testing.F) {
	f.Add([]byte(`{"batch":[{"type":"track","event":"A\ud800","userId":1,"properties":{"a":[{"e\u006dail":"\udc00"}]}}],"sentAt":"2027-01-01T00:00:00Z"}`))
	f.Add([]byte(`{"batch":[{"type":"page","anonymousId":"d","timestamp":"0000-01-01T00:00:00Z","context":{"ip":"::1","page":{"path":"/?a"}}},null]}`))
	f.Add([]byte(`{"batch":[{"type":"identify","userId":"u","context":{"traits":{"email":1,"email":2}}}],"context":{"direct":true}}`))

	a := &RequestInfo{Received: 1_800_000_000_000, Visitors: new(visitor.Classifier), DropProperties: []string{"email"}}
	f.Fuzz(func(t *testing.T, body []byte) {
		request, err := Parse(body, true)
		if err != nil {
			return
		}

		for e, reason := range request.Events(a) {
			if reason != "" {
				continue
			}

			var properties any
			_ = json.Unmarshal([]byte(e.Properties), &properties) // may fail on numbers that overflow a float64

			isStrict := jsontext.Value(e.Properties).IsValid(jsontext.AllowDuplicateNames(true)) && e.Properties[0] == '{'
			isText := utf8.ValidString(e.MessageID + " " + e.Name + " " + e.UserID + " " + e.AnonymousID + " " + e.Path)
			if !isStrict || !isText || hasName(properties, "email") || e.DeviceID() == "" || e.Time < 0 || e.Time > a.Received || e.Size() > 2*maxEvent {
				t.Errorf("Parse accepted an event that violates the storage invariants: %+v", e)
			}
		}
	})
}

func TestGuessDoesNotMakeUserABot(t *testing.T) {
	const monitor = "Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/131.0.0.0 Safari/537.36 AcmeMonitor/2"
	for _, tt := range []struct {
		agent, user string
		want        bool
	}{
		{"okhttp/4.12.0", "", false},
		{monitor, "ann", false},
		{monitor, "", true},
		{"Mozilla/5.0 (compatible; Googlebot/2.1; +http://www.google.com/bot.html)", "ann", true},
	} {
		e := &event.Event{UserID: tt.user}
		Enrich(e, new(visitor.Classifier), netip.Addr{}, tt.agent)
		if e.Bot != tt.want {
			t.Errorf("%+v: got %t", tt, e.Bot)
		}
	}
}
