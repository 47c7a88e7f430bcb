package sessions

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// login is the output of session create.
type login struct {
	ID      string `json:"session_id"`
	Token   string `json:"token"`
	Refresh string `json:"refresh_token"`
}

func logIn(t *testing.T, verb string, args ...string) (l login) {
	t.Helper()
	out := shell.Must(t, append(append([]string{"session", verb}, args...), "-o", "json")...)
	if err := json.Unmarshal([]byte(out), &l); err != nil || l.ID == "" || !strings.HasPrefix(l.Token, "hfs_") {
		t.Fatalf("session %s: got %s, %v", verb, out, err)
	}
	return l
}

func showsToken(text string) bool { return cli.RedactSecrets(text) != text }

// expectRejected runs a command line that a node must reject, and checks that the error contains no token.
func expectRejected(t *testing.T, wantText string, args ...string) {
	t.Helper()
	out, errs, code := shell.Run(t, args...)
	if code != cli.ExitRejected || !strings.Contains(out+errs, wantText) {
		t.Errorf("holdfast %s: exit code %d, want %d and %q\n%s%s", strings.Join(args, " "), code, cli.ExitRejected, wantText, out, errs)
	}
	if showsToken(out + errs) {
		t.Errorf("holdfast %s shows a token:\n%s%s", strings.Join(args, " "), out, errs)
	}
}

func TestSessionFromLoginToLogout(t *testing.T) {
	first := logIn(t, "create", "sue", "--remember-me", "--device", "os=iOS", "--ip", "192.0.2.7", "--attribute", "plan=pro", "--attribute", "seats=5")
	if out := shell.Must(t, "session", "validate", first.Token); !strings.Contains(out, "valid") || !strings.Contains(out, "sue") {
		t.Errorf("validate: %s", out)
	}

	if out := shell.Must(t, "session", "list", "sue"); !strings.Contains(out, first.ID) || !strings.Contains(out, "os=iOS") {
		t.Errorf("list: %s", out)
	}
	if out := shell.Must(t, "session", "attributes", first.ID, "--set", `tags=["a"]`, "--remove", "plan"); !strings.Contains(out, `["a"]`) || strings.Contains(out, "pro") {
		t.Errorf("attributes: %s", out)
	}

	expectRejected(t, "version 2", "session", "attributes", first.ID, "--set", "x=1", "--version", "1")
	details := shell.Must(t, "session", "get", first.ID)
	for _, want := range []string{"sue", "192.0.2.7", "seats=5", "version 2", "30m", "active"} {
		if !strings.Contains(details, want) {
			t.Errorf("the output of get does not contain %q:\n%s", want, details)
		}
	}

	second := logIn(t, "rotate", first.Token, first.Refresh)
	expectRejected(t, "rejected", "session", "validate", first.Token)

	third := logIn(t, "refresh", second.Refresh)
	if third.Refresh == "" || third.Refresh == second.Refresh || third.Token == second.Token {
		t.Errorf("refresh returned %+v, want new access and refresh tokens", third)
	}

	other := logIn(t, "create", "sue")
	if out := shell.Must(t, "session", "logout", third.Token); !strings.Contains(out, "1") {
		t.Errorf("logout: %s", out)
	}

	expectRejected(t, "logged_out", "session", "validate", third.Token)
	shell.Must(t, "session", "validate", other.Token)
	if out := shell.Must(t, "session", "history", "sue"); !strings.Contains(out, "logged_out") || strings.Contains(out, other.ID) {
		t.Errorf("history: %s", out)
	}

	shell.Must(t, "session", "revoke", other.ID)
	expectRejected(t, "revoked", "session", "validate", other.Token)
	kept := logIn(t, "create", "sue")
	left := logIn(t, "create", "sue")
	shell.Must(t, "session", "revoke-user", "sue", "--except", kept.ID)
	shell.Must(t, "session", "validate", kept.Token)
	expectRejected(t, "revoked", "session", "validate", left.Token)

	shell.Must(t, "session", "erase-user", "sue")
	if out := shell.Must(t, "session", "history", "sue", "-o", "json"); strings.Contains(out, "sue") {
		t.Errorf("after the user was erased: %s", out)
	}

	expectRejected(t, "no such session", "session", "get", kept.ID)
}

func TestSetPolicyAppliesToNewSessions(t *testing.T) {
	if out := shell.Must(t, "session", "policies"); !strings.Contains(out, "30m") || !strings.Contains(out, "step_up") || !strings.Contains(out, "mobile") {
		t.Errorf("policies:\n%s", out)
	}

	out := shell.Must(t, "session", "set-policy", "api", "--idle-timeout", "7m", "--refresh-grace", "90s", "--max-sessions", "1")
	if !strings.Contains(out, "7m") || !strings.Contains(out, "1m30s") {
		t.Errorf("set-policy:\n%s", out)
	}

	l := logIn(t, "create", "ruled", "--type", "api")
	expectRejected(t, "as many as allowed", "session", "create", "ruled", "--type", "api")
	if out := shell.Must(t, "session", "get", l.ID); !strings.Contains(out, "7m") {
		t.Errorf("a new session does not have the policy's idle timeout:\n%s", out)
	}

	logIn(t, "create", "ruled", "--type", "api", "--max-sessions", "0")
	expectRejected(t, "revision", "session", "set-policy", "api", "--idle-timeout", "1h", "--expected-revision", "9")
	shell.Must(t, "session", "set-policy", "api", "--idle-timeout", "1h", "--max-sessions", "0")

	for _, act := range []string{"revoke", "flag"} {
		var p map[string]any
		out := shell.Must(t, "session", "set-policy", "api", "--on-two-networks", act, "-o", "json")
		if err := json.Unmarshal([]byte(out), &p); err != nil || p["on_two_networks"] != act || p["on_network_change"] != "flag" {
			t.Errorf("--on-two-networks %s: %v\n%s", act, err, out)
		}
	}

	if out := shell.Must(t, "session", "policies"); !strings.Contains(out, "TWO NETWORKS") {
		t.Errorf("policies:\n%s", out)
	}
}

func TestMaxSessionsRejectsOrEvicts(t *testing.T) {
	first := logIn(t, "create", "max", "--max-sessions", "1")
	expectRejected(t, "as many as allowed", "session", "create", "max", "--max-sessions", "1")
	shell.Must(t, "session", "create", "max", "--max-sessions", "1", "--on-limit", "evict_oldest")
	expectRejected(t, "evicted", "session", "validate", first.Token)
}

func TestSessionStaysFlaggedUntilCleared(t *testing.T) {
	l := logIn(t, "create", "kim", "--ip", "192.0.2.7")
	shell.Must(t, "session", "validate", l.Token, "--ip", "203.0.113.9")

	for end := time.Now().Add(time.Minute); !strings.Contains(shell.Must(t, "session", "get", l.ID), "flagged"); time.Sleep(50 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal("session not flagged after its use from another network")
		}
	}

	shell.Must(t, "session", "clear-flag", l.ID)
	if details := shell.Must(t, "session", "get", l.ID); !strings.Contains(details, "active") {
		t.Errorf("the session is not active after clear-flag:\n%s", details)
	}
}

func TestListRiskSignalsAndRequireStepUp(t *testing.T) {
	l := logIn(t, "create", "sol", "--ip", "192.0.2.7")
	shell.Must(t, "session", "validate", l.Token, "--ip", "203.0.113.9")
	if list := shell.Must(t, "session", "signs"); !strings.Contains(list, l.ID) {
		t.Errorf("the risk signals lack %s:\n%s", l.ID, list)
	}

	shell.Must(t, "session", "require-step-up", l.ID)
	expectRejected(t, "step_up_required", "session", "validate", l.Token)
}

func TestErrorsDoNotShowTokens(t *testing.T) {
	l := logIn(t, "create", "tom", "--remember-me")
	for _, tt := range []struct {
		args []string
		code int
	}{
		{[]string{"session", "validate", l.Refresh}, cli.ExitRejected},
		{[]string{"session", "validate", l.Token[:40]}, cli.ExitRejected},
		{[]string{"session", "refresh", l.Token}, cli.ExitRejected},
		{[]string{"session", "rotate", l.Token[:40]}, cli.ExitRejected},
		{[]string{"session", "logout", l.Refresh[:40]}, cli.ExitRejected},
		{[]string{"session", l.Token}, cli.ExitUsage},
		{[]string{"session", "get", l.Token}, cli.ExitUsage},
		{[]string{"session", "revoke", l.Refresh}, cli.ExitUsage},
		{[]string{"session", "stats", l.Token}, cli.ExitUsage},
		{[]string{"session", "validate", "--ip", l.Token, "x"}, cli.ExitUsage},
		{[]string{"session", "validate", "--" + l.Token}, cli.ExitUsage},
		{[]string{l.Token}, cli.ExitUsage},
	} {
		out, errs, code := shell.Run(t, tt.args...)
		if code != tt.code || showsToken(out+errs) {
			t.Errorf("%s …: exit code %d, want %d\n%s%s", strings.Join(tt.args[:1], " "), code, tt.code, out, errs)
		}
	}

	shell.Must(t, "session", "validate", l.Token) // the attempts above did not revoke the session
}

func TestSessionExitCodes(t *testing.T) {
	shell.CheckExit(t, cli.ExitUsage, map[string]string{
		"session create":                                     "Usage:",
		"session create u --type tv":                         "web, mobile or api",
		"session create u --device os":                       "NAME=VALUE",
		"session create u --attribute =5":                    "NAME=VALUE",
		"session create u --idle-timeout soon":               "--idle-timeout",
		"session create u --absolute-timeout 0s":             "absolute_timeout",
		"session create u --refresh-timeout 7d":              "remember_me",
		"session create u --ip-binding exact":                "needs the ip",
		"session create u --on-limit explode":                "evict_oldest",
		"session validate x --ip nonsense":                   "is not an IP address",
		"session get nope":                                   "session_id",
		"session attributes nope --version 2":                "--version needs --set or --remove",
		"session sweep":                                      "at least one condition",
		"session sweep --created-before yesterday":           "--created-before",
		"session sweep --type web --next nonsense":           "next is not from",
		"session set-policy tv --burst 5":                    "web, mobile or api",
		"session set-policy web --refresh-grace 5s":          "refresh_grace must be 10 to 120 seconds",
		"session create u --attribute n=9007199254740993":    "send it as a string",
		"session set-policy web --on-two-networks explode":   "ignore, flag, step_up or revoke",
		"session set-policy web --on-burst explode":          "ignore, flag, step_up or revoke",
		"session set-policy web --expected-revision 0":       "--expected-revision",
		"session keys create /nowhere/keys":                  "/nowhere/keys",
		"session keys list session_test.go":                  "chmod 600",
		"session revoke-user u --except ses_nope":            "session_id",
		"session revoke-user u --login a --except ses_Zm9v ": "session_id",
	})

	if _, errs, code := shell.RunAt(t.Context(), "127.0.0.1:1", "session", "stats"); code != cli.ExitUnreachable {
		t.Errorf("without a node: exit code %d\n%s", code, errs)
	}
}

func TestSessionCommandsPrintAllFormats(t *testing.T) {
	l := logIn(t, "create", "bot", "--device", "os=iOS", "--attribute", "a=1")
	shell.CheckFormats(t, "session list bot", "session get "+l.ID, "session history bot", "session stats", "session policies", "session attributes "+l.ID,
		"session validate "+l.Token, "session sweep --device nobody-has-this", "session create bot", "session revoke-user bot")
}
