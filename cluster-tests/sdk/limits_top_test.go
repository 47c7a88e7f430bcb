package sdk_test

import (
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/limits"
)

func TestTopAddsUpAllNodesAndNamesMissingOnes(t *testing.T) {
	nodes := holdfasttest.Start(t, 3)
	c := nodes.Client()
	file := "{domain: edge, descriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: 0}}]}"
	if _, err := limitspb.NewPoliciesClient(c.Conn()).ImportEnvoy(t.Context(), &limitspb.ImportEnvoyRequest{Yaml: file}); err != nil {
		t.Fatal(err)
	}
	deadline := time.Now().Add(time.Minute)
	for i := 0; i < 3 && time.Now().Before(deadline); { // one denial on each node, as soon as it has the file
		body := `{"domain":"edge","descriptors":[{"entries":[{"key":"user","value":"eve"}]}]}`
		r, err := http.Post(nodes.URL(i)+"/json", "application/json", strings.NewReader(body))
		if err != nil {
			t.Fatal(err)
		}
		_ = r.Body.Close()
		if r.StatusCode == http.StatusTooManyRequests {
			i++
		}
	}
	expect := func(denied uint64, missing ...string) {
		t.Helper()
		want := []limits.LimitedClient{{Client: "user=eve", Policy: "envoy:edge", Denied: denied}}
		for ; ; time.Sleep(50 * time.Millisecond) { // on a busy machine, a live node can be late
			got, err := c.Limits().Top(t.Context(), limits.TopQuery{Domain: "edge"})
			if err == nil && slices.Equal(got.Clients, want) && got.TotalDenied == denied && slices.Equal(got.MissingNodes, missing) {
				return
			}
			if time.Now().After(deadline) {
				t.Fatalf("got %+v, %v; want %v without the nodes %v", got, err, want, missing)
			}
		}
	}
	expect(3)
	nodes.StopNode(2)
	expect(2, "n3")
}
