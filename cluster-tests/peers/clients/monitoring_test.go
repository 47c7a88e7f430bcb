package clients

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	dto "github.com/prometheus/client_model/go"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"
	"gopkg.in/yaml.v3"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	sdk "github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

const repoRoot = "../../../"

func readFile(t *testing.T, path string) []byte {
	t.Helper()
	text, err := os.ReadFile(path)
	must(t, err)
	return text
}

func TestMonitoring(t *testing.T) {
	program := build(t)
	n, c := startLoadedNode(t, program)
	t.Run("each protocol counts a request once", func(t *testing.T) { checkRequestCounters(t, n, c) })

	queries := slices.Concat(alertQueries(t), dashboardQueries(t))
	documented := documentedMetrics(t)

	// This metric needs a second node. That node is started only after the other metrics were found, because shards might move to it.
	const clockOffset = "holdfast_clock_offset_seconds"
	var s scrape
	eventually(t, "find the metrics of docs/operations/monitoring.md", func() (err error) {
		s = n.scrape(t)
		for name := range documented {
			if s.families[name] == nil && name != clockOffset {
				err = errors.Join(err, fmt.Errorf("%s is not exported", name))
			}
		}
		return err
	})

	startNode(t, program, "n2", "--join", n.Gossip)
	eventually(t, "find "+clockOffset, func() error {
		if s.families[clockOffset] = n.scrape(t).families[clockOffset]; s.families[clockOffset] == nil {
			return errors.New("it is not exported")
		}
		return nil
	})

	t.Run("metrics follow the naming rule and are documented", func(t *testing.T) {
		for name, f := range s.families {
			if !strings.HasPrefix(name, "go_") && !strings.HasPrefix(name, "process_") {
				checkFamily(t, f, documented)
			}
		}
	})

	t.Run("queries use what is exported", func(t *testing.T) {
		x := s.seriesLabels()
		for _, q := range queries {
			if err := x.check(q); err != nil {
				t.Errorf("%s: %s: %v", q.source, q.expr, err)
			}
		}
	})

	t.Run("each data type has a dashboard", func(t *testing.T) {
		for _, area := range s.seriesLabels()["holdfast_requests_total"]["area"] {
			if area != "keys" && area != "audit" && area != "*" {
				readFile(t, repoRoot+"deploy/grafana/"+area+".json")
			}
		}
	})

	t.Run("promtool", func(t *testing.T) {
		testenv.RequireBinary(t, "promtool")
		lint := exec.CommandContext(t.Context(), "promtool", "check", "metrics")
		lint.Stdin = bytes.NewReader(s.text)
		if out, err := lint.CombinedOutput(); err != nil {
			t.Errorf("promtool check metrics: %v\n%s", err, out)
		}

		run(t, repoRoot+"deploy/prometheus", "promtool", "test", "rules", "rules_test.yml")
		checkSyntax(t, queries)
	})
}

// startLoadedNode starts a node with every feature that has metrics, and uses each data type.
func startLoadedNode(t *testing.T, program string) (*node, *sdk.Client) {
	dir := t.TempDir()
	ctx := t.Context()
	run(t, dir, program, "cert", "init")
	run(t, dir, program, "cert", "node", "n1")
	run(t, dir, program, "encryption", "create", "keys.json")

	n := startNode(t, program, "n1", "--bootstrap", "--shards", "1", "--replicas", "1", "--tls-dir", dir+"/certs/nodes/n1", "--tls-optional",
		"--encryption-keys", dir+"/keys.json", "--backup-dir", dir+"/backups", "--backup-keys", dir+"/keys.json")

	cli := func(args string) { run(t, dir, program, append(strings.Fields(args), "--addr", n.GRPC)...) }
	cli("cluster health --wait 2m")
	cli("policy create --name api --rate 5 --window 60")
	cli("policy assign api ann")
	cli("flag create beta --on")
	cli("kv set greeting hello")

	check := func(_ any, err error) {
		t.Helper()
		must(t, err)
	}
	c, err := sdk.Dial(ctx, sdk.Config{Addrs: []string{n.GRPC}, Timeout: time.Minute})
	must(t, err)
	t.Cleanup(func() { _ = c.Close() })

	check(c.Limits().Check(ctx, limits.Request{Client: "ann"}))
	n.post(t, "/api/v1/policies:importEnvoy", `{"yaml": "{domain: edge, descriptors: [{key: k, rate_limit: {unit: day, requests_per_unit: 9}}]}"}`)
	n.post(t, "/json", `{"domain": "edge", "descriptors": [{"entries": [{"key": "k", "value": "v"}]}]}`)

	check(c.Links().Create(ctx, "https://example.com/", nil))
	eventually(t, "evaluate the flag", func() error { return n.call(http.MethodPost, "/ofrep/v1/evaluate/flags/beta", struct{}{}, new(any)) })
	report := &flagspb.UsageReport{Project: "default", Env: "default", Served: []*flagspb.Served{{Key: "beta", Count: 3}}}
	check(flagspb.NewFlagUsageClient(c.Conn()).ReportUsage(ctx, report))

	login, err := c.Sessions().Create(ctx, "ann", nil)
	must(t, err)
	n.post(t, "/api/v1/sessions/logout", fmt.Sprintf(`{"token": %q}`, login.Token))
	cli("session receiver put chat https://chat.example.com/logout") // after the logout, so that no back-channel logout is sent

	check(c.Queues().Enqueue(ctx, "mail", "welcome", nil, nil))
	task := n.post(t, "/api/v1/queues/mail/lease", `{}`)["tasks"].([]any)[0].(map[string]any)
	n.post(t, fmt.Sprintf("/api/v1/tasks/%s/complete", task["task_id"]), fmt.Sprintf(`{"lease_token": %q}`, task["lease_token"]))

	cli("notify provider put hook --kind webhook --url https://hooks.example.com/") // never receives anything
	cli("notify template put welcome --channel in_app --body Hello")
	cli("notify send welcome --user ann")

	cli("file space put docs --webhook-url http://127.0.0.1:1/")
	must(t, os.WriteFile(dir+"/note.txt", []byte("Hello"), 0o600))
	cli("file put docs note.txt")

	cli("activity create shop")
	must(t, os.WriteFile(dir+"/events.jsonl", []byte(`{"type": "page", "userId": "ann"}`), 0o600))
	cli("activity import shop events.jsonl")
	cli("activity export shop events")

	must(t, os.WriteFile(dir+"/samples.txt", []byte("heat 1"), 0o600))
	cli("suggest create shop")
	cli("suggest try shop mac")
	cli("metric push samples.txt")
	_, err = c.Metrics().Database("").Compact(ctx, "heat")
	must(t, err)
	return n, c
}

func (n *node) post(t *testing.T, path, body string) (resp map[string]any) {
	t.Helper()
	must(t, n.call(http.MethodPost, path, json.RawMessage(body), &resp))
	return resp
}

// scrape is a response to GET /metrics.
type scrape struct {
	text     []byte
	families map[string]*dto.MetricFamily
}

func (n *node) scrape(t *testing.T) (s scrape) {
	t.Helper()
	resp, err := http.Get("http://" + n.HTTP + "/metrics")
	must(t, err)
	defer resp.Body.Close()

	s.text, err = io.ReadAll(resp.Body)
	must(t, err)
	parser := expfmt.NewTextParser(model.LegacyValidation)
	s.families, err = parser.TextToMetricFamilies(bytes.NewReader(s.text))
	must(t, err)
	return s
}

// seriesLabels returns the series names and label values that Prometheus would store for this scrape.
func (s scrape) seriesLabels() seriesLabels {
	x := seriesLabels{"up": {"job": {"holdfast"}, "instance": {"n1"}}}
	for name, f := range s.families {
		labels := maps.Clone(x["up"])
		for _, m := range f.Metric {
			for _, l := range m.Label {
				labels[l.GetName()] = append(labels[l.GetName()], l.GetValue())
			}
		}

		if f.GetType() != dto.MetricType_HISTOGRAM {
			x[name] = labels
			continue
		}

		x[name+"_count"], x[name+"_sum"], x[name+"_bucket"] = labels, labels, maps.Clone(labels)
		x[name+"_bucket"]["le"] = []string{"+Inf"}
	}

	return x
}

// count returns the value of a counter, or the sample count of a histogram. It selects the series by the value of its first label.
func (s scrape) count(name, label string) int {
	for _, m := range s.families[name].GetMetric() {
		if m.Label[0].GetValue() == label {
			return int(m.Counter.GetValue()) + int(m.Histogram.GetSampleCount())
		}
	}
	return 0
}

// checkRequestCounters checks that each request increments the request metrics exactly once, whichever protocol it uses.
func checkRequestCounters(t *testing.T, n *node, c *sdk.Client) {
	before := n.scrape(t)
	n.post(t, "/api/v1/queues/empty/lease", `{}`)
	n.post(t, "/api/v1/queues/empty/lease", `{"wait_seconds": 0.01}`)
	n.post(t, "/ofrep/v1/evaluate/flags/beta", `{}`)

	_, err := limitspb.NewPoliciesClient(c.Conn()).ListPolicies(t.Context(), &limitspb.ListPoliciesRequest{})
	must(t, err)

	after := n.scrape(t)
	for _, tc := range []struct {
		name, label string
		want        int
	}{
		{"holdfast_requests_total", "queues", 2},
		{"holdfast_request_seconds", "queues", 1},
		{"holdfast_requests_total", "flags", 1},
		{"holdfast_flag_evaluations_total", "node", 1},
		{"holdfast_requests_total", "limits", 1},
	} {
		if got := after.count(tc.name, tc.label) - before.count(tc.name, tc.label); got != tc.want {
			t.Errorf("%s of %s grew by %d, want %d", tc.name, tc.label, got, tc.want)
		}
	}

	// startLoadedNode incremented these counters. The SDK may have retried a request there, so only check that they are not zero.
	for name, label := range map[string]string{"holdfast_requests_total": "links", "holdfast_flag_evaluations_total": "sdk"} {
		if after.count(name, label) == 0 {
			t.Errorf("%s of %s is 0, want more", name, label)
		}
	}
}

// documentedMetrics maps each metric in the tables of docs/operations/monitoring.md to its sorted label names.
func documentedMetrics(t *testing.T) map[string][]string {
	metric := regexp.MustCompile("`(holdfast_\\w+)(?:{([\\w,]+)})?`")
	all := make(map[string][]string)
	for line := range strings.Lines(string(readFile(t, repoRoot+"docs/operations/monitoring.md"))) {
		if cells := strings.Split(line, "|"); len(cells) > 2 {
			for _, m := range metric.FindAllStringSubmatch(cells[1], -1) {
				all[m[1]] = slices.Sorted(strings.FieldsSeq(strings.ReplaceAll(m[2], ",", " ")))
			}
		}
	}
	return all
}

var (
	metricName = regexp.MustCompile(`^holdfast(_[a-z]+){2,}$`)
	wrongUnit  = regexp.MustCompile(`_(ms|[a-z]+seconds|minutes|hours|days|[kmg]i?b|[a-z]+bytes|percent)(_|$)|_(seconds|bytes)_`)
)

// checkFamily checks that a metric follows the Prometheus naming conventions and is documented with its labels.
func checkFamily(t *testing.T, f *dto.MetricFamily, documented map[string][]string) {
	name := f.GetName()
	base, total := strings.CutSuffix(name, "_total")
	switch {
	case !metricName.MatchString(name):
		t.Errorf("%s does not match %s", name, metricName)
	case total != (f.GetType() == dto.MetricType_COUNTER):
		t.Errorf("%s is a %s: counters, and only counters, end in _total", name, f.GetType())
	case wrongUnit.MatchString(base),
		f.GetType() == dto.MetricType_HISTOGRAM && !strings.HasSuffix(name, "_seconds") && !strings.HasSuffix(name, "_bytes"):
		t.Errorf("%s: want seconds or bytes as the unit, at the end", name)
	}

	var labels []string
	for _, l := range f.Metric[0].Label {
		labels = append(labels, l.GetName())
	}

	if want, ok := documented[name]; !ok || !slices.Equal(labels, want) {
		t.Errorf("docs/operations/monitoring.md has no row for %s with the labels %v", name, labels)
	}
}

type ruleFile struct{ Groups []ruleGroup }

type ruleGroup struct {
	Name  string
	Rules []rule
}

type rule struct {
	Alert, Expr string
	Annotations map[string]string
}

func alerts(t *testing.T) (all []rule) {
	var file ruleFile
	must(t, yaml.Unmarshal(readFile(t, repoRoot+"deploy/prometheus/rules.yml"), &file))

	for _, g := range file.Groups {
		all = append(all, g.Rules...)
	}

	if len(all) == 0 {
		t.Fatal("found no alerts")
	}
	return all
}

func TestMonitoringAlertsHaveRunbooksAndTests(t *testing.T) {
	runbooks := readFile(t, repoRoot+"docs/operations/operations.md")
	tests := readFile(t, repoRoot+"deploy/prometheus/rules_test.yml")
	for _, r := range alerts(t) {
		if got, want := r.Annotations["runbook_url"], "/docs/operations/operations.md#"+strings.ToLower(r.Alert); !strings.HasSuffix(got, want) {
			t.Errorf("%s links to %q, want %s", r.Alert, got, want)
		}
		if !bytes.Contains(runbooks, []byte("\n### "+r.Alert+"\n")) {
			t.Errorf("%s has no heading in docs/operations/operations.md", r.Alert)
		}
		if !bytes.Contains(tests, []byte("alertname: "+r.Alert+"\n")) {
			t.Errorf("%s has no test in rules_test.yml", r.Alert)
		}
	}
}

func alertQueries(t *testing.T) (all []query) {
	for _, r := range alerts(t) {
		all = append(all, query{r.Alert, r.Expr, r.Annotations["summary"]})
	}
	return all
}

type panel struct {
	Type, Title string
	Targets     []struct{ Expr, LegendFormat string }
	Panels      []panel // nested panels, if this is a whole dashboard or a collapsed row
}

func (p panel) queries(t *testing.T, file string) (all []query) {
	for _, target := range p.Targets {
		all = append(all, query{file + ", " + p.Title, target.Expr, target.LegendFormat})
	}

	for _, inner := range p.Panels {
		all = append(all, inner.queries(t, file)...)
	}

	if len(all) == 0 && p.Type != "row" {
		t.Errorf("%s, %s: found no query", file, p.Title)
	}
	return all
}

func dashboardQueries(t *testing.T) (all []query) {
	labelValues := regexp.MustCompile(`^label_values\((.+), (\w+)\)$`)
	paths, err := filepath.Glob(repoRoot + "deploy/grafana/*.json")
	must(t, err)

	for _, path := range paths {
		var d struct {
			panel
			Templating struct {
				List []struct{ Type, Query string }
			}
		}

		must(t, json.Unmarshal(readFile(t, path), &d))
		file := filepath.Base(path)
		all = append(all, d.queries(t, file)...)
		for _, v := range d.Templating.List {
			if v.Type == "query" {
				all = append(all, query{source: file, expr: labelValues.ReplaceAllString(v.Query, "count by ($2) ($1)")})
			}
		}
	}

	return all
}

// checkSyntax parses the queries with promtool, because the metricsql parser used elsewhere accepts a superset of PromQL.
func checkSyntax(t *testing.T, queries []query) {
	group := ruleGroup{Name: "queries"}
	for i, q := range queries {
		group.Rules = append(group.Rules, rule{Alert: fmt.Sprint("Query", i), Expr: grafanaVariables.Replace(q.expr)})
	}

	text, err := yaml.Marshal(ruleFile{[]ruleGroup{group}})
	must(t, err)
	dir := t.TempDir()
	must(t, os.WriteFile(dir+"/queries.yml", text, 0o600))
	run(t, dir, "promtool", "check", "rules", "queries.yml")
}
