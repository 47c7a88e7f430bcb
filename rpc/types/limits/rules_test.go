package limits

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	ratelimit "github.com/envoyproxy/go-control-plane/envoy/extensions/common/ratelimit/v3"
	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func importEdge(t *testing.T, c *servetest.Cluster, descriptors string) {
	t.Helper()
	if _, err := pb.NewPoliciesClient(c.Conn).ImportEnvoy(t.Context(), &pb.ImportEnvoyRequest{Yaml: "domain: edge\ndescriptors: " + descriptors}); err != nil {
		t.Fatal(err)
	}
}

// checkEdge sends an Envoy rate limit request for the domain "edge" with one descriptor, given as "key=value key=value".
func checkEdge(t *testing.T, c *servetest.Cluster, entries string) {
	t.Helper()
	d := &ratelimit.RateLimitDescriptor{}
	for e := range strings.FieldsSeq(entries) {
		key, value, _ := strings.Cut(e, "=")
		d.Entries = append(d.Entries, &ratelimit.RateLimitDescriptor_Entry{Key: key, Value: value})
	}

	req := &rls.RateLimitRequest{Domain: "edge", Descriptors: []*ratelimit.RateLimitDescriptor{d}}
	if _, err := rls.NewRateLimitServiceClient(c.Conn).ShouldRateLimit(t.Context(), req); err != nil {
		t.Fatal(err)
	}
}

func TestEnvoyConfigSelectsValuesInRuleLabel(t *testing.T) {
	for _, test := range []struct{ outer, inner, want string }{
		{"", "", "tenant.user"},
		{"value: acme,", "", "tenant_acme.user"},
		{"value: ac*,", "", "tenant_ac*.user"},
		{"value_to_metric: true,", "", "tenant_acme.user"},
		{"value: ac*, value_to_metric: true,", "", "tenant_acme.user"},
		{"value: ac*,", "value_to_metric: true,", "tenant_ac*.user_ann"},
		{"", "detailed_metric: true,", "tenant_acme.user_ann"},
		{"detailed_metric: true,", "", "tenant.user"},
		{"value: ac*, share_threshold: true,", "detailed_metric: true,", "tenant_ac*.user_ann"},
	} {
		c := servetest.New(t, nil, Type)
		file := fmt.Sprintf("[{key: tenant, %s descriptors: [{key: user, %s rate_limit: {unit: day, requests_per_unit: 0}}]}]", test.outer, test.inner)
		importEdge(t, c, file)
		checkEdge(t, c, "tenant=acme user=ann")

		w := httptest.NewRecorder()
		c.Metrics.Handler().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/metrics", nil))

		got := ""
		for line := range strings.Lines(w.Body.String()) {
			if rest, ok := strings.CutPrefix(line, "holdfast_envoy_decisions_total"); ok && !strings.HasSuffix(line, " 0\n") {
				got += rest
			}
		}

		if want := `{decision="denied",domain="edge",rule="` + test.want + "\"} 1\n"; got != want {
			t.Errorf("%s: got %s, want %s", file, got, want)
		}
		c.Close()
	}
}

func TestRuleLabelCardinalityIsBounded(t *testing.T) {
	d := newRuleDecisions()
	for i := range maxDetailsPerRule {
		d.outcomesFor("edge", "user", fmt.Sprint("user_\xff", i)) // Prometheus would reject this label
	}

	if d.outcomesFor("edge", "user", "user_late") != d.outcomesFor("edge", "user", "") {
		t.Error("a value beyond the maximum is not counted under the path of its rule")
	}

	distinct := make(map[*outcomes]bool)
	d = newRuleDecisions()
	for i := range 2 * maxPolicyLabels {
		distinct[d.outcomesFor("edge", fmt.Sprint(i), "")] = true
		for j := range 10 {
			distinct[d.outcomesFor("edge", fmt.Sprint(i), fmt.Sprint(i, "_", j))] = true
		}
	}

	if want := maxPolicyLabels + 1 + maxDetails; len(distinct) != want {
		t.Errorf("got %d labels, want %d", len(distinct), want)
	}
}
