package metrics

import (
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net/http"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tidwall/gjson"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// putRules stores a file with one group of rules, each in the flow style of YAML.
func (n *node) putRules(rules ...string) httpResponse {
	return n.putYAML("groups:\n- name: g\n  interval: 15s\n  rules: [" + strings.Join(rules, ", ") + "]")
}

func (n *node) putYAML(text string) httpResponse {
	return n.call("PUT", "/metric-rules/file", `{"yaml":`+quoted(text)+`}`)
}

// hold sends some lines every 15 seconds for a while.
func (n *node) hold(lines string, d time.Duration) {
	n.t.Helper()
	for range d / scrapeEvery {
		n.push(lines).is(http.StatusNoContent)
		n.pass(scrapeEvery)
	}
}

// failOver makes the node lose all its shards for a while, with what it knows as their leader.
func (n *node) failOver(d time.Duration) {
	for _, shard := range n.Shards {
		shard.Depose()
	}

	n.pass(d)
	for _, shard := range n.Shards {
		shard.Elect()
	}

	n.pass(5 * time.Second)
}

// inbox holds the bodies that a receiver has accepted.
type inbox struct {
	fails  atomic.Bool
	mu     sync.Mutex
	bodies []gjson.Result
}

func (n *node) receiver(kind, wantPath string) *inbox {
	in := &inbox{}
	n.outside.Store(new(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		body, err := io.ReadAll(r.Body)
		if r.URL.Path == "/hangs" {
			<-r.Context().Done()
		}

		if err != nil || in.fails.Load() || r.URL.Path != wantPath {
			w.WriteHeader(http.StatusBadGateway)
			return
		}

		in.mu.Lock()
		defer in.mu.Unlock()
		in.bodies = append(in.bodies, gjson.ParseBytes(body))
	})))

	n.call("PUT", "/metric-receivers/pager", fmt.Sprintf(`{"kind":%q,"url":"http://pager.example/"}`, kind)).is(http.StatusOK)
	return in
}

// take returns a value of each body since the previous call.
func (in *inbox) take(path string) (values []string) {
	in.mu.Lock()
	defer in.mu.Unlock()

	for _, body := range in.bodies {
		values = append(values, body.Get(path).String())
	}

	in.bodies = nil
	return values
}

func (n *node) expectAlerts(states string) httpResponse {
	n.t.Helper()
	return n.call("GET", "/alerts", "").has("data.alerts.#.state", states)
}

func TestAnAlertKeepsItsStateThroughFailovers(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("alertmanager", "/api/v2/alerts")
		n.putRules(`{alert: Hot, expr: heat > 1, for: 5m, keep_firing_for: 10m}`).is(http.StatusOK)
		n.hold("heat 2", 3*time.Minute)
		n.failOver(10 * time.Second)
		n.expectAlerts(`["pending"]`)
		n.hold("heat 2", 2*time.Minute+scrapeEvery)
		n.expectAlerts(`["firing"]`)
		n.hold("heat 0", 4*time.Minute)
		n.failOver(10 * time.Second)
		n.hold("heat 0", 5*time.Minute)
		n.expectAlerts(`["firing"]`)
		n.hold("heat 0", 2*time.Minute)
		n.expectAlerts(`[]`)

		bodies := in.take("0")
		if len(bodies) < 11 || len(bodies) > 14 {
			t.Fatalf("got %d messages, want one for each minute in which it fired, and one at its end", len(bodies))
		}
		for _, body := range bodies {
			if got, want := gjson.Get(body, "startsAt").Str, gjson.Get(bodies[0], "startsAt").Str; got != want {
				t.Errorf("got startsAt %s, want %s", got, want)
			}
		}
		if end := gjson.Get(bodies[len(bodies)-1], "endsAt").Time(); end.After(time.Now()) {
			t.Errorf("the last message ends the alert at %v, which is in the future", end)
		}
	})
}

func TestAWebhookGetsEachChangeOnceAndAfterItsOutage(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		expect := func(want string) {
			t.Helper()
			if got := strings.Join(in.take("[version,status,alerts.#.labels.host,alerts.0.annotations.text]"), ""); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}
		n.putRules(`{alert: Hot, expr: heat > 1, annotations: {text: "{{ $labels.host }} has {{ $value | humanize }}"}}`).is(http.StatusOK)
		n.hold(`heat{host="a"} 2000`, 5*time.Minute)
		n.failOver(10 * time.Second)
		expect(`["4","firing",["a"],"a has 2k"]`)
		n.expect(`ALERTS{alertname="Hot",alertstate="firing"}`, time.Since(n.zero), "1")

		in.fails.Store(true)
		n.hold(`heat{host="a"} 0`, 5*time.Minute)
		n.failOver(10 * time.Second)
		in.fails.Store(false)
		n.hold(`heat{host="a"} 0`, 5*time.Minute)
		expect(`["4","resolved",["a"],"a has 2k"]`)
	})
}

func TestARuleThatIsRemovedResolvesItsAlerts(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.putRules(`{alert: A, expr: vector(1)}`, `{alert: B, expr: vector(1)}`).is(http.StatusOK)
		n.pass(time.Minute)
		in.take("")
		n.putRules(`{alert: B, expr: vector(2)}`).is(http.StatusOK)

		n.pass(time.Minute)
		if got := fmt.Sprint(in.take("[status,alerts.#.labels.alertname]")); got != `[["resolved",["A"]]]` {
			t.Errorf("got %s, want only that A is resolved", got)
		}
	})
}

func TestRecordingRulesBuildOnEachOtherAndCatchUp(t *testing.T) {
	withNode(t, func(n *node) {
		n.putRules(`{record: twice, expr: 2 * (a > 0), labels: {by: rule}}`, `{record: more, expr: twice + 1}`).is(http.StatusOK)
		n.hold("a 1", 2*time.Minute)
		n.expect(`more{by="rule"}`, time.Since(n.zero), "3")
		n.failOver(3 * time.Minute)
		n.pass(30 * time.Second)
		n.expect("count_over_time(more[4m])", time.Since(n.zero), "16")
		n.hold("a 0", 2*scrapeEvery)
		n.expect("twice or more", time.Since(n.zero), "")
		n.call("GET", "/rules?type=record&rule_name[]=more", "").has("data.groups.0.rules.#.health", `["ok"]`, "data.groups.0.interval", "15")
	})
}

func TestAlertsFireOnFullDisksAndWithoutTheCatalog(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.putRules(`{record: r, expr: vector(1)}`, `{alert: Gone, expr: absent(up), for: 3m}`).is(http.StatusOK)
		n.pass(time.Minute)
		n.Full.Store(true)
		n.isBehind.Store(true)
		n.failOver(10 * time.Second)
		n.pass(4 * time.Minute)
		n.expectAlerts(`["firing"]`)

		n.call("GET", "/rules", "").has("data.groups.0.rules.#.health", `["err","err"]`)
		if got := fmt.Sprint(in.take("status")); got != "[firing]" {
			t.Errorf("got %s, want [firing]", got)
		}
	})
}

func TestABrokenRuleFileIsRejected(t *testing.T) {
	withNode(t, func(n *node) {
		withText := func(text string) string { return `{alert: A, expr: a, annotations: {x: '` + text + `'}}` }
		for rule, reason := range map[string]string{
			`{alert: A, expr: "a +"}`:           "parse error",
			`{alert: A, expr: a, colour: red}`:  "colour",
			`{alert: A, record: b, expr: a}`:    "only one of",
			withText(`{{ template "alert" }}`):  "template is not",
			withText(`{{ define "x" }}{{end}}`): "define",
			withText("{{ unknown }}"):           "unknown",
		} {
			n.putRules(rule).says(http.StatusBadRequest, reason)
		}

		n.putYAML("groups: [{name: a, rules: &r ["+strings.Repeat("{record: a, expr: a},", 100)+"]}, {name: b, rules: *r}]").says(http.StatusBadRequest, "aliases")
		n.putYAML("").says(http.StatusBadRequest, "groups")
		n.putYAML("groups: [{name: a}]\n---\ngroups: [{name: b}]").says(http.StatusBadRequest, "several documents")
		n.putRules(withText("fine")).says(http.StatusOK, "no receiver")
	})
}

func TestATemplateCanDoWhatAlertsNeedAndNoMore(t *testing.T) {
	withNode(t, func(n *node) {
		n.push("big{l=\"" + strings.Repeat("x", 15_000) + "\"} 1\nq{i=\"1\"} 1\nq{i=\"2\"} 2").is(http.StatusNoContent)
		for text, want := range map[string]string{
			`{{ query "1+1" | first | value }} {{ (query "q" | first).Labels.i }}`:    "2 1",
			`{{ printf "%.1f%% [5m]" $value }}{{ $labels.none }} {{ len $labels.l }}`: "1.0% [5m] 15000",
			`{{ with query "q" }}{{ range $i, $s := . }}{{ $s.Value }}{{end}}{{end}}`: "12",
			`{{ if match "^a" "ab" }}{{ reReplaceAll "(.)b" "$1" "ab" }}{{end}}`:      "a",
			`{{ $x := "0123456789" }}` + strings.Repeat(`{{ $x = print $x $x }}`, 40): "more than 8 KiB",
			`{{ printf "%0999999d" 1 }}`:           "more than 8 KiB",
			`{{ args $ $ $ }}`:                     "more than 8 KiB",
			`{{ range 1000000000 }}{{end}}`:        "range can only",
			strings.Repeat("{{$}}", 1000):          "too much",
			`{{ match ".{999}.{999}" $labels.l }}`: "too much",
			`{{ $q := query "q" }}` + strings.Repeat("{{range $q}}", 40) + strings.Repeat("{{end}}", 40): "too much",
		} {
			n.putRules(`{alert: A, expr: big, annotations: {a: '` + text + `'}}`).is(http.StatusOK)
			n.pass(scrapeEvery)
			got := n.expectAlerts(`["firing"]`).get("data.alerts.0.annotations.a")
			if got != want && !(strings.HasPrefix(got, "<cannot") && strings.Contains(got, want)) {
				t.Errorf("%.100s: got %.400q, want %q", text, got, want)
			}
		}
	})
}

// changes returns the status and the name of each alert in the messages since the previous call.
func (in *inbox) changes() string {
	return strings.Join(in.take("alerts.#.[status,labels.alertname]|@flatten"), "")
}

func (in *inbox) expect(t *testing.T, after, want string) {
	t.Helper()
	if got := in.changes(); got != want {
		t.Errorf("after %s: got the messages %.300s, want %s", after, got, want)
	}
}

func TestWhateverRemovesAGroupResolvesItsAlertsAndEndsItsSeries(t *testing.T) {
	for name, remove := range map[string]func(*node) httpResponse{
		"removing the group":    func(n *node) httpResponse { return n.putYAML("groups: [{name: other}]") },
		"deleting the file":     func(n *node) httpResponse { return n.call("DELETE", "/metric-rules/file", "") },
		"deleting the database": func(n *node) httpResponse { return n.call("DELETE", "/metric-databases/default", "") },
	} {
		withNode(t, func(n *node) {
			in := n.receiver("webhook", "/")
			n.putRules(`{alert: A, expr: vector(1)}`, `{record: r, expr: vector(1)}`).is(http.StatusOK)
			n.pass(time.Minute)
			in.expect(t, "a minute", `["firing","A"]`)
			remove(n).is(http.StatusOK)
			n.pass(time.Minute)
			in.expect(t, name, `["resolved","A"]`)
			n.expect("ALERTS or r", time.Since(n.zero), "")
		})
	}
}

func TestAnEditDisturbsNoAlertThatGoesOn(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.putRules(`{alert: A, expr: absent(vector(1))}`, `{alert: A, expr: vector(1), for: 30s}`).is(http.StatusOK)
		n.pass(time.Minute)
		in.expect(t, "a minute", `["firing","A"]`)

		for _, rule := range []string{`{alert: A, expr: vector(1), for: 30s}`, `{alert: A, expr: vector(2), for: 30s}`} {
			n.putRules(rule).is(http.StatusOK)
			n.pass(time.Minute)
			in.expect(t, rule, "")
		}
	})
}

func TestAShorterIntervalDoesNotAlertOnThePast(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.putYAML("groups: [{name: g, interval: 1d, rules: [{alert: A, expr: a > 1}]}]").is(http.StatusOK)
		n.pass(time.Minute)
		n.push(fmt.Sprintf("a 2 %d\na 0", time.Now().Add(-40*time.Second).UnixMilli())).is(http.StatusNoContent)
		n.putRules(`{alert: A, expr: a > 1}`).is(http.StatusOK)
		n.pass(time.Minute)
		in.expect(t, "the edit", "")
	})
}

func TestAfterAnOutageRulesWaitForTheSamplesThatSendersHeldBack(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.hold("up 1", scrapeEvery)
		n.putRules(`{alert: Gone, expr: "absent_over_time(up[1m])"}`).is(http.StatusOK)
		n.hold("up 1", time.Minute)
		n.zero = time.Now()
		n.failOver(3 * time.Minute)
		n.write("up 1x12")
		n.hold("up 1", time.Minute)
		in.expect(t, "the outage", "")
		n.call("GET", "/rules", "").has("data.groups.0.rules.#.health", `["ok"]`)
	})
}

func TestALimitResolvesNoAlert(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.push(`a{i="z"} 1`).is(http.StatusNoContent)
		n.putRules(`{alert: Noisy, expr: a, annotations: {a: `+strings.Repeat("x", 2500)+`}}`, `{alert: Down, expr: vector(1), annotations: {a: kept}}`).is(http.StatusOK)
		n.pass(scrapeEvery)
		n.push(manySeries(0, 1700, 1, 128)).is(http.StatusNoContent)

		n.pass(2 * scrapeEvery)
		if got := in.changes(); strings.Contains(got, "resolved") {
			t.Errorf("got the messages %.300s, want none resolved", got)
		}

		n.call("GET", "/rules", "").has("data.groups.0.rules.#.health", `["err","ok"]`, "data.groups.0.rules.1.alerts.0.annotations.a", "kept")
	})
}

// manySeries returns lines for the metric a, with a label that does not compress.
func manySeries(seed uint64, count, value, labelSize int) string {
	var lines strings.Builder
	label := make([]byte, labelSize/2)
	rng := rand.NewChaCha8([32]byte{byte(seed)})
	for range count {
		_, _ = rng.Read(label) // never fails
		fmt.Fprintf(&lines, "a{i=\"%x\"} %d\n", label, value)
	}
	return lines.String()
}

func TestAReceiverThatHangsDoesNotDelayOthers(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.call("PUT", "/metric-receivers/dead", `{"kind":"webhook","url":"http://pager.example/hangs"}`).is(http.StatusOK)
		n.putYAML("groups: [{name: g, interval: 5s, rules: [{alert: A, expr: a > 0}]}]").is(http.StatusOK)

		const size = 700
		for wave := range uint64(4) {
			n.push(manySeries(wave, size, 1, 128) + manySeries(wave-1, size, 0, 128)).is(http.StatusNoContent)
			n.pass(6 * time.Second)
			got := in.changes()
			if firing, resolved := strings.Count(got, "firing"), strings.Count(got, "resolved"); firing != size || resolved != min(int(wave), 1)*size {
				t.Errorf("wave %d: got %d firing and %d resolved, want all of it and of the one before", wave, firing, resolved)
			}
		}

		n.pass(time.Minute)
		n.call("GET", "/rules", "").says(http.StatusOK, "a receiver does not take")
	})
}

func TestTheLabelsOfAReceiverTellDatabasesApart(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.call("PUT", "/metric-receivers/stage", `{"database":"stage","kind":"webhook","url":"http://pager.example/"}`).says(http.StatusOK, "resolve each other")
		n.call("PUT", "/metric-receivers/pager", `{"kind":"webhook","url":"http://pager.example/","labels":{"env":"prod"}}`).has("warnings", "")
		n.putRules(`{alert: A, expr: vector(1), labels: {env: stage}}`).is(http.StatusOK)

		n.pass(time.Minute)
		if got := fmt.Sprint(in.take("alerts.0.labels.env")); got != "[prod]" {
			t.Errorf("got %s, want [prod]", got)
		}
	})
}

func TestAPausedFileIsNotEvaluatedUntilItIsPutAgain(t *testing.T) {
	withNode(t, func(n *node) {
		n.as = servetest.Principal(t, "shop", "admin:metrics:shop")
		n.putRules(`{record: r, expr: vector(1)}`).is(http.StatusOK)
		effects, err := n.service.Effects(n.t.Context(), func(author string) bool { return author == "key:shop" })
		n.must(errors.Join(err, effects[0].Pause(n.t.Context())))
		n.pass(10 * time.Minute)
		n.expect("r", time.Since(n.zero), "")
		n.call("GET", "/rules", "").says(http.StatusOK, "paused")
		n.putRules(`{record: r, expr: vector(1)}`).is(http.StatusOK)
		n.pass(time.Second)
		n.expect("count_over_time(r[5m]) <= bool 2", time.Since(n.zero), "1")
	})
}

func TestTheGroupsOfOneTenantCannotKeepOthersWaiting(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/metric-receivers/dead", `{"database":"noisy","kind":"webhook","url":"http://pager.example/hangs"}`).is(http.StatusOK)
		in := n.receiver("webhook", "/")
		n.as = servetest.Principal(t, "noisy", "admin:metrics:noisy")

		var groups strings.Builder
		for i := range 100 {
			fmt.Fprintf(&groups, "{name: g%d, rules: [{alert: A, expr: vector(1)}]},", i)
		}

		for file := range 6 {
			n.call("PUT", fmt.Sprint("/metric-rules/", file), `{"yaml":"groups: [`+groups.String()+`]"}`).is(http.StatusOK)
		}

		n.pass(3 * time.Second)
		n.as = nil
		n.putRules(`{alert: B, expr: vector(1)}`).is(http.StatusOK)
		n.pass(time.Second)
		in.expect(t, "a second", `["firing","B"]`)
	})
}

func TestTooManyAlertsAreCutAndTheRuleSaysSo(t *testing.T) {
	withNode(t, func(n *node) {
		var lines strings.Builder
		for i := range 2100 {
			fmt.Fprintf(&lines, "a{i=\"%d\"} 1\n", i)
		}

		n.push(lines.String()).is(http.StatusNoContent)
		n.pass(scrapeEvery)
		n.putRules(`{alert: A, expr: a}`).is(http.StatusOK)
		n.pass(time.Second)
		n.call("GET", "/rules", "").has("data.groups.0.rules.0.alerts.#", "2000").says(http.StatusOK, "only 2000 of 2100")
	})
}

func TestOnlyTheWholeAreaMaySetReceivers(t *testing.T) {
	withNode(t, func(n *node) {
		n.as = servetest.Principal(t, "shop", "admin:metrics:shop")
		n.call("PUT", "/metric-receivers/mine", `{"database":"shop","kind":"webhook","url":"http://inside.example/"}`).is(http.StatusForbidden)
	})
}
