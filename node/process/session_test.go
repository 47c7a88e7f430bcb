package process_test

import (
	"encoding/json"
	"fmt"
	"net/http"
	"regexp"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

// tokenPair is the session id and the tokens that a login or a refresh returns.
type tokenPair struct{ id, access, refresh string }

func tokenPairOf(m map[string]any) tokenPair {
	refresh, _ := m["refresh_token"].(string)
	return tokenPair{m["session_id"].(string), m["token"].(string), refresh}
}

// login creates a session with a refresh token. extraFields holds further request fields, as JSON.
func (r rest) login(user, extraFields string) tokenPair {
	r.t.Helper()
	return tokenPairOf(r.ok("POST", "/api/v1/sessions", fmt.Sprintf(`{"user_id":%q,"remember_me":true%s}`, user, extraFields)))
}

func (r rest) refresh(token string) tokenPair {
	r.t.Helper()
	return tokenPairOf(r.ok("POST", "/api/v1/sessions/refresh", fmt.Sprintf(`{"refresh_token":%q}`, token)))
}

// invalidReason validates a token and returns the reason why it is not valid, or "". extraFields holds further request fields, as
// JSON.
func (r rest) invalidReason(token, extraFields string) string {
	r.t.Helper()
	return r.ok("POST", "/api/v1/sessions/validate", fmt.Sprintf(`{"token":%q%s}`, token, extraFields))["reason"].(string)
}

func TestBrowserTabsCanShareRefreshToken(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	login := r.login("ann", "")
	last := r.refresh(r.refresh(login.refresh).refresh)
	late := r.refresh(login.refresh) // two generations old
	for name, tokens := range map[string]tokenPair{"newest token": last, "token of the late tab": late} {
		if reason := r.invalidReason(tokens.access, ""); reason != "" {
			t.Errorf("%s: got reason %s, want it valid", name, reason)
		}
		r.refresh(tokens.refresh)
	}

	tabs := make([]tokenPair, 40)
	var all sync.WaitGroup
	for i := range tabs {
		all.Go(func() { tabs[i] = r.refresh(late.refresh) })
	}
	all.Wait()
	for i, tokens := range tabs {
		if reason := r.invalidReason(tokens.access, ""); reason != "" {
			t.Errorf("tab %d: got reason %s, want its token valid", i, reason)
		}
		r.refresh(tokens.refresh)
	}
}

func TestRefreshGraceComesFromPolicy(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	for _, seconds := range []string{"9.9", "121", "0", "-1"} {
		if code, _, p := r.do("PUT", "/api/v1/session-policies/web", `{"refresh_grace":`+seconds+`}`); code != http.StatusBadRequest {
			t.Errorf("refresh_grace %s: got %d %v, want INVALID", seconds, code, p)
		}
	}

	if got := r.ok("PUT", "/api/v1/session-policies/web", `{"refresh_grace":60}`); got["refresh_grace"] != json.Number("60") {
		t.Fatalf("got policy %v, want refresh_grace 60", got)
	}

	old := r.login("ann", "")
	r.refresh(old.refresh)
	session := r.ok("POST", "/api/v1/sessions/validate", fmt.Sprintf(`{"token":%q}`, old.access))["session"].(map[string]any)

	end, err := time.Parse(time.RFC3339Nano, session["expires_at"].(string))
	if left := time.Until(end); err != nil || left < 40*time.Second || left > 60*time.Second {
		t.Errorf("the old token expires in %s, error %v; want 40s to 60s", left, err)
	}
}

func TestNumbersAreNeverRounded(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	path := "/api/v1/sessions/" + r.login("ann", "").id + "/attributes"
	for _, number := range []string{"9007199254740992", "-9007199254740992", "0.1", "1152921504606846976"} {
		if got := r.ok("PATCH", path, `{"set":{"n":`+number+`}}`)["attributes"].(map[string]any)["n"]; number != "1152921504606846976" && got != json.Number(number) {
			t.Errorf("set %s: got %v", number, got)
		}
	}

	for what, req := range map[string][3]string{
		"a change":   {"PATCH", path, `{"set":{"n":9007199254740993}}`},
		"in a list":  {"PATCH", path, `{"set":{"n":{"x":[1,-9007199254740993]}}}`},
		"a login":    {"POST", "/api/v1/sessions", `{"user_id":"ann","attributes":{"n":9007199254740993}}`},
		"the device": {"POST", "/api/v1/sessions", `{"user_id":"ann","device":{"serial":9007199254740993}}`},
	} {
		if code, _, p := r.do(req[0], req[1], req[2]); code != http.StatusBadRequest || !regexp.MustCompile(`the number -?9007199254740993 would be rounded`).MatchString(fmt.Sprint(p["detail"])) {
			t.Errorf("%s: got %d %v, want INVALID", what, code, p)
		}
	}

	if got := r.ok("PATCH", path, `{"set":{"n":"9007199254740993"}}`)["attributes"].(map[string]any)["n"]; got != "9007199254740993" {
		t.Errorf("the same number as a string: got %v", got)
	}
}

func TestDeviceIDsMustBeStrings(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	token := r.login("ann", "").access
	for _, value := range []string{"1", "true", `["a"]`, `{"a":"b"}`} {
		for _, name := range []string{"fingerprint", "id"} {
			device := fmt.Sprintf(`,"device":{%q:%s,"ua":"a"}}`, name, value)
			for path, begin := range map[string]string{
				"/api/v1/sessions": `{"user_id":"bob","max_devices":1`, "/api/v1/sessions/validate": fmt.Sprintf(`{"token":%q`, token),
			} {
				if code, _, p := r.do("POST", path, begin+device); code != http.StatusBadRequest || !strings.Contains(fmt.Sprint(p["detail"]), name+" must be a string") {
					t.Errorf("%s %s: got %d %v, want INVALID", path, device, code, p)
				}
			}
		}
	}

	r.login("bob", `,"device":{"fingerprint":null,"id":"a"}`)
}

// Many users switch between IPv4 and IPv6 all the time. That must not flag the session as suspicious.
func TestSessionTracksIPv4AndIPv6AddressSeparately(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	login := r.login("ann", `,"ip":"192.0.2.7"`)
	session := func() map[string]any { return r.ok("GET", "/api/v1/sessions/"+login.id, "") }
	use := func(ip string) {
		t.Helper()
		if reason := r.invalidReason(login.access, fmt.Sprintf(`,"ip":%q`, ip)); reason != "" {
			t.Errorf("use from %s: got reason %s, want none", ip, reason)
		}
	}
	for range 3 {
		use("192.0.2.7")
		use("2001:db8:1::7")
	}
	eventually(t, "the IPv6 address is stored", func() bool { return session()["other_ip"] == "2001:db8:1::7" })
	for range 3 {
		use("192.0.2.8")
		use("2001:db8:1:9::8")
	}
	time.Sleep(time.Second) // long enough for the session to be flagged, if that were to happen
	if got := session(); got["flagged"] != false || got["ip"] != "192.0.2.7" {
		t.Errorf("with one network of each family: got %v, want no flag", got)
	}
	use("2001:db8:2::1")
	eventually(t, "another network is flagged", func() bool { return session()["flagged"] == true })
	if got := session(); got["ip"] != "192.0.2.7" || got["other_ip"] != "2001:db8:2::1" {
		t.Errorf("after another network: got %v, want its address in other_ip", got)
	}

	r.ok("DELETE", "/api/v1/sessions/"+login.id+"/flag", "")
	if session()["flagged"] != false {
		t.Error("the flag is still set after it was cleared")
	}
	use("203.0.113.9")
	eventually(t, "the next sign is flagged", func() bool { return session()["flagged"] == true })
	login.access = tokenPairOf(r.ok("POST", "/api/v1/sessions/rotate", fmt.Sprintf(`{"token":%q,"step_up_done":true}`, login.access))).access
	if session()["flagged"] != false {
		t.Error("the flag is still set after a step-up")
	}
	if code, _, p := r.do("DELETE", "/api/v1/sessions/"+strings.Repeat("A", 5)+"/flag", ""); code != http.StatusBadRequest {
		t.Errorf("clear the flag of an invalid id: got %d %v, want INVALID", code, p)
	}
}

// eventually polls until condition is true. It is for changes that a node stores asynchronously, after it has responded.
func eventually(t *testing.T, what string, condition func() bool) {
	t.Helper()
	for end := time.Now().Add(time.Minute); !condition(); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("timed out waiting until %s", what)
		}
	}
}

func TestAnyTokenCanLogOut(t *testing.T) {
	r := rest{t, holdfasttest.Start(t, 1).URL(0)}
	for name, token := range map[string]func(p tokenPair) string{
		"access":                    func(p tokenPair) string { return fmt.Sprintf(`"token":%q`, p.access) },
		"refresh":                   func(p tokenPair) string { return fmt.Sprintf(`"refresh_token":%q`, p.refresh) },
		"refresh in place of token": func(p tokenPair) string { return fmt.Sprintf(`"token":%q`, p.refresh) },
		"both":                      func(p tokenPair) string { return fmt.Sprintf(`"token":%q,"refresh_token":%q`, p.access, p.refresh) },
		"exchanged refresh":         func(p tokenPair) string { r.refresh(p.refresh); return fmt.Sprintf(`"refresh_token":%q`, p.refresh) },
		"expired access": func(p tokenPair) string {
			time.Sleep(1100 * time.Millisecond)
			return fmt.Sprintf(`"token":%q`, p.access)
		},
	} {
		p := r.login("ann", `,"absolute_timeout":1`)
		req := "{" + token(p) + "}"
		if got := r.ok("POST", "/api/v1/sessions/logout", req); got["revoked"] != json.Number("1") {
			t.Errorf("%s: got %v, want 1 revoked session", name, got)
		}

		if got := r.ok("GET", "/api/v1/sessions/"+p.id, ""); got["ended"] != "logged_out" {
			t.Errorf("%s, after the logout: got %v, want logged_out", name, got)
		}
		if got := r.ok("POST", "/api/v1/sessions/logout", req); got["revoked"] != json.Number("0") {
			t.Errorf("%s, second logout: got %v, want 0 revoked sessions", name, got)
		}
	}

	ann := r.login("ann", "")
	bob := r.login("bob", "")
	if code, _, p := r.do("POST", "/api/v1/sessions/logout", fmt.Sprintf(`{"token":%q,"refresh_token":%q}`, ann.access, bob.refresh)); code != http.StatusBadRequest {
		t.Errorf("tokens of two sessions: got %d %v, want INVALID", code, p)
	}
}
