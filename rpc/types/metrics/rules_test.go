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

// putRules stores a rule file with one rule group. Each rule is written in YAML flow style.
func (n *node) putRules(rules ...string) httpResponse {
	return n.putYAML("groups:\n- name: g\n  interval: 15s\n  rules: [" + strings.Join(rules, ", ") + "]")
}

func (n *node) putYAML(text string) httpResponse {
	return n.call("PUT", "/metric-rules/file", `{"yaml":`+quoted(text)+`}`)
}

// pushFor pushes the same text-format lines every scrapeInterval for the duration d.
func (n *node) pushFor(lines string, d time.Duration) {
	n.t.Helper()
	for range d / scrapeInterval {
		n.push(lines).wantStatus(http.StatusNoContent)
		n.advance(scrapeInterval)
	}
}

// failOver makes the node step down as leader of every shard, which discards its in-memory leader state, and re-elects it after d.
func (n *node) failOver(d time.Duration) {
	for _, shard := range n.Shards {
		shard.StepDown()
	}

	n.advance(d)
	for _, shard := range n.Shards {
		shard.Elect()
	}

	n.advance(5 * time.Second)
}

// inbox records the notifications that a fake alert receiver accepted.
type inbox struct {
	fails  atomic.Bool
	mu     sync.Mutex
	bodies []gjson.Result
}

// receiver registers a fake alert receiver that accepts requests to wantPath. Requests to /hangs block until they are cancelled.
func (n *node) receiver(kind, wantPath string) *inbox {
	in := &inbox{}
	n.externalHandler.Store(new(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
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

	n.call("PUT", "/metric-receivers/pager", fmt.Sprintf(`{"kind":%q,"url":"http://pager.example/"}`, kind)).wantStatus(http.StatusOK)
	return in
}

// take returns the value at a gjson path in each recorded notification, and clears the inbox.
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
	return n.call("GET", "/alerts", "").wantJSON("data.alerts.#.state", states)
}

func TestAlertKeepsItsStateThroughFailovers(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("alertmanager", "/api/v2/alerts")
		n.putRules(`{alert: Hot, expr: heat > 1, for: 5m, keep_firing_for: 10m}`).wantStatus(http.StatusOK)
		n.pushFor("heat 2", 3*time.Minute)
		n.failOver(10 * time.Second)
		n.expectAlerts(`["pending"]`)
		n.pushFor("heat 2", 2*time.Minute+scrapeInterval)
		n.expectAlerts(`["firing"]`)
		n.pushFor("heat 0", 4*time.Minute)
		n.failOver(10 * time.Second)
		n.pushFor("heat 0", 5*time.Minute)
		n.expectAlerts(`["firing"]`)
		n.pushFor("heat 0", 2*time.Minute)
		n.expectAlerts(`[]`)

		bodies := in.take("0")
		if len(bodies) < 11 || len(bodies) > 14 {
			t.Fatalf("got %d messages, want one per minute while the alert fired, and one when it resolved", len(bodies))
		}
		for _, body := range bodies {
			if got, want := gjson.Get(body, "startsAt").Str, gjson.Get(bodies[0], "startsAt").Str; got != want {
				t.Errorf("got startsAt %s, want %s", got, want)
			}
		}
		if end := gjson.Get(bodies[len(bodies)-1], "endsAt").Time(); end.After(time.Now()) {
			t.Errorf("the last message has endsAt %v, which is in the future", end)
		}
	})
}

func TestWebhookGetsEachChangeOnceDespiteOutage(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		expect := func(want string) {
			t.Helper()
			if got := strings.Join(in.take("[version,status,alerts.#.labels.host,alerts.0.annotations.text]"), ""); got != want {
				t.Errorf("got %s, want %s", got, want)
			}
		}
		n.putRules(`{alert: Hot, expr: heat > 1, annotations: {text: "{{ $labels.host }} has {{ $value | humanize }}"}}`).wantStatus(http.StatusOK)
		n.pushFor(`heat{host="a"} 2000`, 5*time.Minute)
		n.failOver(10 * time.Second)
		expect(`["4","firing",["a"],"a has 2k"]`)
		n.expect(`ALERTS{alertname="Hot",alertstate="firing"}`, time.Since(n.baseTime), "1")

		in.fails.Store(true)
		n.pushFor(`heat{host="a"} 0`, 5*time.Minute)
		n.failOver(10 * time.Second)
		in.fails.Store(false)
		n.pushFor(`heat{host="a"} 0`, 5*time.Minute)
		expect(`["4","resolved",["a"],"a has 2k"]`)
	})
}

func TestRemovingRuleResolvesItsAlerts(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.putRules(`{alert: A, expr: vector(1)}`, `{alert: B, expr: vector(1)}`).wantStatus(http.StatusOK)
		n.advance(time.Minute)
		in.take("")
		n.putRules(`{alert: B, expr: vector(2)}`).wantStatus(http.StatusOK)

		n.advance(time.Minute)
		if got := fmt.Sprint(in.take("[status,alerts.#.labels.alertname]")); got != `[["resolved",["A"]]]` {
			t.Errorf("got %s, want a single notification that resolves A", got)
		}
	})
}

func TestChainedRecordingRulesCatchUpAfterFailover(t *testing.T) {
	withNode(t, func(n *node) {
		n.putRules(`{record: twice, expr: 2 * (a > 0), labels: {by: rule}}`, `{record: more, expr: twice + 1}`).wantStatus(http.StatusOK)
		n.pushFor("a 1", 2*time.Minute)
		n.expect(`more{by="rule"}`, time.Since(n.baseTime), "3")
		n.failOver(3 * time.Minute)
		n.advance(30 * time.Second)
		n.expect("count_over_time(more[4m])", time.Since(n.baseTime), "16")
		n.pushFor("a 0", 2*scrapeInterval)
		n.expect("twice or more", time.Since(n.baseTime), "")
		n.call("GET", "/rules?type=record&rule_name[]=more", "").wantJSON("data.groups.0.rules.#.health", `["ok"]`, "data.groups.0.interval", "15")
	})
}

func TestAlertsFireOnFullDisksAndWithoutCatalog(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.putRules(`{record: r, expr: vector(1)}`, `{alert: Gone, expr: absent(up), for: 3m}`).wantStatus(http.StatusOK)
		n.advance(time.Minute)
		n.DiskFull.Store(true)
		n.catalogStale.Store(true)
		n.failOver(10 * time.Second)
		n.advance(4 * time.Minute)
		n.expectAlerts(`["firing"]`)

		n.call("GET", "/rules", "").wantJSON("data.groups.0.rules.#.health", `["err","err"]`)
		if got := fmt.Sprint(in.take("status")); got != "[firing]" {
			t.Errorf("got %s, want [firing]", got)
		}
	})
}

func TestBrokenRuleFileIsRejected(t *testing.T) {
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
			n.putRules(rule).wantBody(http.StatusBadRequest, reason)
		}

		n.putYAML("groups: [{name: a, rules: &r ["+strings.Repeat("{record: a, expr: a},", 100)+"]}, {name: b, rules: *r}]").wantBody(http.StatusBadRequest, "aliases")
		n.putYAML("").wantBody(http.StatusBadRequest, "groups")
		n.putYAML("groups: [{name: a}]\n---\ngroups: [{name: b}]").wantBody(http.StatusBadRequest, "several documents")
		n.putRules(withText("fine")).wantBody(http.StatusOK, "no receiver")
	})
}

func TestAlertTemplatesSupportCommonFunctionsWithinLimits(t *testing.T) {
	withNode(t, func(n *node) {
		n.push("big{l=\"" + strings.Repeat("x", 15_000) + "\"} 1\nq{i=\"1\"} 1\nq{i=\"2\"} 2").wantStatus(http.StatusNoContent)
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
			n.putRules(`{alert: A, expr: big, annotations: {a: '` + text + `'}}`).wantStatus(http.StatusOK)
			n.advance(scrapeInterval)
			got := n.expectAlerts(`["firing"]`).get("data.alerts.0.annotations.a")
			if got != want && !(strings.HasPrefix(got, "<cannot") && strings.Contains(got, want)) {
				t.Errorf("%.100s: got %.400q, want %q", text, got, want)
			}
		}
	})
}

// changes returns the status and the name of each alert in the notifications received since the previous call.
func (in *inbox) changes() string {
	return strings.Join(in.take("alerts.#.[status,labels.alertname]|@flatten"), "")
}

func (in *inbox) expect(t *testing.T, after, want string) {
	t.Helper()
	if got := in.changes(); got != want {
		t.Errorf("after %s: got the messages %.300s, want %s", after, got, want)
	}
}

func TestRemovingRuleGroupResolvesAlertsAndMarksSeriesStale(t *testing.T) {
	for name, remove := range map[string]func(*node) httpResponse{
		"removing the group":    func(n *node) httpResponse { return n.putYAML("groups: [{name: other}]") },
		"deleting the file":     func(n *node) httpResponse { return n.call("DELETE", "/metric-rules/file", "") },
		"deleting the database": func(n *node) httpResponse { return n.call("DELETE", "/metric-databases/default", "") },
	} {
		withNode(t, func(n *node) {
			in := n.receiver("webhook", "/")
			n.putRules(`{alert: A, expr: vector(1)}`, `{record: r, expr: vector(1)}`).wantStatus(http.StatusOK)
			n.advance(time.Minute)
			in.expect(t, "a minute", `["firing","A"]`)
			remove(n).wantStatus(http.StatusOK)
			n.advance(time.Minute)
			in.expect(t, name, `["resolved","A"]`)
			n.expect("ALERTS or r", time.Since(n.baseTime), "")
		})
	}
}

func TestRuleEditDoesNotResendFiringAlert(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.putRules(`{alert: A, expr: absent(vector(1))}`, `{alert: A, expr: vector(1), for: 30s}`).wantStatus(http.StatusOK)
		n.advance(time.Minute)
		in.expect(t, "a minute", `["firing","A"]`)

		for _, rule := range []string{`{alert: A, expr: vector(1), for: 30s}`, `{alert: A, expr: vector(2), for: 30s}`} {
			n.putRules(rule).wantStatus(http.StatusOK)
			n.advance(time.Minute)
			in.expect(t, rule, "")
		}
	})
}

func TestShorteningIntervalDoesNotEvaluatePastTicks(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.putYAML("groups: [{name: g, interval: 1d, rules: [{alert: A, expr: a > 1}]}]").wantStatus(http.StatusOK)
		n.advance(time.Minute)
		n.push(fmt.Sprintf("a 2 %d\na 0", time.Now().Add(-40*time.Second).UnixMilli())).wantStatus(http.StatusNoContent)
		n.putRules(`{alert: A, expr: a > 1}`).wantStatus(http.StatusOK)
		n.advance(time.Minute)
		in.expect(t, "the edit", "")
	})
}

func TestRulesWaitForBufferedSamplesAfterOutage(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.pushFor("up 1", scrapeInterval)
		n.putRules(`{alert: Gone, expr: "absent_over_time(up[1m])"}`).wantStatus(http.StatusOK)
		n.pushFor("up 1", time.Minute)
		n.baseTime = time.Now()
		n.failOver(3 * time.Minute)
		n.write("up 1x12")
		n.pushFor("up 1", time.Minute)
		in.expect(t, "the outage", "")
		n.call("GET", "/rules", "").wantJSON("data.groups.0.rules.#.health", `["ok"]`)
	})
}

func TestExceedingAlertLimitDoesNotResolveAlerts(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.push(`a{i="z"} 1`).wantStatus(http.StatusNoContent)
		n.putRules(`{alert: Noisy, expr: a, annotations: {a: `+strings.Repeat("x", 2500)+`}}`, `{alert: Down, expr: vector(1), annotations: {a: kept}}`).wantStatus(http.StatusOK)
		n.advance(scrapeInterval)
		n.push(manySeries(0, 1700, 1, 128)).wantStatus(http.StatusNoContent)

		n.advance(2 * scrapeInterval)
		if got := in.changes(); strings.Contains(got, "resolved") {
			t.Errorf("got the messages %.300s, want none resolved", got)
		}

		n.call("GET", "/rules", "").wantJSON("data.groups.0.rules.#.health", `["err","ok"]`, "data.groups.0.rules.1.alerts.0.annotations.a", "kept")
	})
}

// manySeries returns count text-format lines for the metric a, each with a random (incompressible) label value of labelSize bytes.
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

func TestReceiverThatHangsDoesNotDelayOthers(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.call("PUT", "/metric-receivers/dead", `{"kind":"webhook","url":"http://pager.example/hangs"}`).wantStatus(http.StatusOK)
		n.putYAML("groups: [{name: g, interval: 5s, rules: [{alert: A, expr: a > 0}]}]").wantStatus(http.StatusOK)

		const size = 700
		for wave := range uint64(4) {
			n.push(manySeries(wave, size, 1, 128) + manySeries(wave-1, size, 0, 128)).wantStatus(http.StatusNoContent)
			n.advance(6 * time.Second)
			got := in.changes()
			if firing, resolved := strings.Count(got, "firing"), strings.Count(got, "resolved"); firing != size || resolved != min(int(wave), 1)*size {
				t.Errorf("wave %d: got %d firing and %d resolved, want this wave firing and the previous wave resolved", wave, firing, resolved)
			}
		}

		n.advance(time.Minute)
		n.call("GET", "/rules", "").wantBody(http.StatusOK, "a receiver does not take")
	})
}

func TestReceiverWithSecretGetsSignedAlertsAndShowsStatus(t *testing.T) {
	withNode(t, func(n *node) {
		var signature atomic.Value
		n.externalHandler.Store(new(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) {
			signature.Store(r.Header.Get("Webhook-Signature"))
		})))

		const path, fields = "/metric-receivers/pager", `"kind":"alertmanager","url":"http://pager.example/"`
		n.call("PUT", path, `{"kind":"webhook","url":"http://169.254.169.254/"}`).wantStatus(http.StatusBadRequest)
		n.call("PUT", path, `{`+fields+`,"secret":"whsec_AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"}`).wantStatus(http.StatusOK).wantJSON("secret", "")
		n.call("PUT", path, `{`+fields+`}`).wantStatus(http.StatusOK) // keeps the secret
		n.putRules(`{alert: A, expr: vector(1)}`).wantStatus(http.StatusOK)

		n.advance(time.Minute)
		if got := fmt.Sprint(signature.Load()); !strings.HasPrefix(got, "v1,") {
			t.Errorf("got the signature %q, want v1,...", got)
		}
		n.call("GET", path, "").wantJSON("secret", "", "delivery.state", "ok")
		n.call("GET", "/metric-receivers", "").wantJSON("receivers.0.secret", "", "receivers.0.delivery.state", "ok")
	})
}

func TestReceiverLabelsOverrideAlertLabels(t *testing.T) {
	withNode(t, func(n *node) {
		in := n.receiver("webhook", "/")
		n.call("PUT", "/metric-receivers/stage", `{"database":"stage","kind":"webhook","url":"http://pager.example/"}`).wantBody(http.StatusOK, "resolve each other")
		n.call("PUT", "/metric-receivers/pager", `{"kind":"webhook","url":"http://pager.example/","labels":{"env":"prod"}}`).wantJSON("warnings", "")
		n.putRules(`{alert: A, expr: vector(1), labels: {env: stage}}`).wantStatus(http.StatusOK)

		n.advance(time.Minute)
		if got := fmt.Sprint(in.take("alerts.0.labels.env")); got != "[prod]" {
			t.Errorf("got %s, want [prod]", got)
		}
	})
}

func TestPausedFileIsNotEvaluatedUntilItIsPutAgain(t *testing.T) {
	withNode(t, func(n *node) {
		n.principal = servetest.Principal(t, "shop", "admin:metrics:shop")
		n.putRules(`{record: r, expr: vector(1)}`).wantStatus(http.StatusOK)
		effects, err := n.service.Effects(n.t.Context(), func(author string) bool { return author == "key:shop" })
		n.must(errors.Join(err, effects[0].Pause(n.t.Context())))
		n.advance(10 * time.Minute)
		n.expect("r", time.Since(n.baseTime), "")
		n.call("GET", "/rules", "").wantBody(http.StatusOK, "paused")
		n.putRules(`{record: r, expr: vector(1)}`).wantStatus(http.StatusOK)
		n.advance(time.Second)
		n.expect("count_over_time(r[5m]) <= bool 2", time.Since(n.baseTime), "1")
	})
}

func TestRuleGroupsOfOneTenantDoNotStarveOthers(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/metric-receivers/dead", `{"database":"noisy","kind":"webhook","url":"http://pager.example/hangs"}`).wantStatus(http.StatusOK)
		in := n.receiver("webhook", "/")
		n.principal = servetest.Principal(t, "noisy", "admin:metrics:noisy")

		var groups strings.Builder
		for i := range 100 {
			fmt.Fprintf(&groups, "{name: g%d, rules: [{alert: A, expr: vector(1)}]},", i)
		}

		for file := range 6 {
			n.call("PUT", fmt.Sprint("/metric-rules/", file), `{"yaml":"groups: [`+groups.String()+`]"}`).wantStatus(http.StatusOK)
		}

		n.advance(3 * time.Second)
		n.principal = nil
		n.putRules(`{alert: B, expr: vector(1)}`).wantStatus(http.StatusOK)
		n.advance(time.Second)
		in.expect(t, "a second", `["firing","B"]`)
	})
}

func TestExcessAlertsAreTruncatedAndReported(t *testing.T) {
	withNode(t, func(n *node) {
		var lines strings.Builder
		for i := range 2100 {
			fmt.Fprintf(&lines, "a{i=\"%d\"} 1\n", i)
		}

		n.push(lines.String()).wantStatus(http.StatusNoContent)
		n.advance(scrapeInterval)
		n.putRules(`{alert: A, expr: a}`).wantStatus(http.StatusOK)
		n.advance(time.Second)
		n.call("GET", "/rules", "").wantJSON("data.groups.0.rules.0.alerts.#", "2000").wantBody(http.StatusOK, "only 2000 of 2100")
	})
}

func TestDatabaseAdminCannotSetReceivers(t *testing.T) {
	withNode(t, func(n *node) {
		n.principal = servetest.Principal(t, "shop", "admin:metrics:shop")
		n.call("PUT", "/metric-receivers/mine", `{"database":"shop","kind":"webhook","url":"http://inside.example/"}`).wantStatus(http.StatusForbidden)
	})
}
