package limits

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// topOf returns the rows and totals of a REST query as text, and the next page token.
func topOf(t *testing.T, c *servetest.Cluster, query string) (text, next string) {
	t.Helper()
	status, resp := c.REST(http.MethodGet, "/api/v1/ratelimit/top?"+query, "")
	if status != http.StatusOK {
		t.Fatal(status, resp)
	}

	for _, row := range resp["clients"].([]any) {
		m := row.(map[string]any)
		text += fmt.Sprintf("%v %v %v/%v, ", m["client"], m["policy"], m["denied"], m["shadow_denied"])
	}
	return fmt.Sprintf("%stotal %v/%v", text, resp["total_denied"], resp["total_shadow_denied"]), resp["next_page_token"].(string)
}

func checkEach(t *testing.T, c *servetest.Cluster, clients string) {
	t.Helper()
	for client := range strings.FieldsSeq(clients) {
		if _, err := pb.NewLimitsClient(c.Conn).Check(t.Context(), &pb.CheckRequest{ClientId: client}); err != nil {
			t.Fatal(err)
		}
	}
}

func TestTopFiltersDenials(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, Type)
		defer c.Close()

		ids := createYearlyPolicies(t, c, 2, 1)
		if _, err := pb.NewPoliciesClient(c.Conn).UpdatePolicy(t.Context(), &pb.UpdatePolicyRequest{PolicyId: ids[1], Shadow: new(true)}); err != nil {
			t.Fatal(err)
		}

		importEdge(t, c, `[{key: user, rate_limit: {unit: day, requests_per_unit: 0}}]`)
		checkEdge(t, c, "user=eve")
		time.Sleep(10 * time.Minute)
		checkEach(t, c, "ann ann ann ann bob bob cy")

		for query, want := range map[string]string{
			"":                       "ann limit-1 0/3, ann limit-0 2/0, bob limit-1 0/1, total 2/4",
			"policy=limit-0":         "ann limit-0 2/0, total 2/0",
			"policy=" + ids[0]:       "ann limit-0 2/0, total 2/0",
			"client_prefix=b":        "bob limit-1 0/1, total 2/4",
			"domain=edge&minutes=9":  "total 0/0",
			"domain=edge&minutes=10": "user=eve envoy:edge 1/0, total 1/0",
		} {
			if got, _ := topOf(t, c, query); got != want {
				t.Errorf("?%s: got %q, want %q", query, got, want)
			}
		}
	})
}

func TestTopPagesCoverSameTimeRange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, Type)
		defer c.Close()

		createYearlyPolicies(t, c, 1)
		checkEach(t, c, "a a b b c c c")

		got, next := topOf(t, c, "page_size=2")
		if want := "c limit-0 2/0, a limit-0 1/0, total 4/0"; got != want {
			t.Errorf("first page: got %q, want %q", got, want)
		}

		time.Sleep(10 * time.Minute)
		checkEach(t, c, "b b b")

		got, next = topOf(t, c, "page_size=2&page_token="+next)
		if want := "b limit-0 1/0, total 4/0"; got != want || next != "" {
			t.Errorf("last page: got %q and token %q, want %q and none", got, next, want)
		}
	})
}

func TestTopRejectsInvalidQueries(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	for _, query := range []string{"minutes=61", "page_token=x", "page_token=e30", "client_prefix=%00", "policy=" + strings.Repeat("p", 600)} {
		if status, resp := c.REST(http.MethodGet, "/api/v1/ratelimit/top?"+query, ""); status != http.StatusBadRequest {
			t.Errorf("?%s: got %d %v, want 400", query, status, resp)
		}
	}
}

func TestTopHidesAPIKeys(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	if _, err := pb.NewPoliciesClient(c.Conn).CreatePolicy(t.Context(), &pb.CreatePolicyRequest{
		Name: "keys", Algorithm: "fixed_window", RateLimit: 1, Calendar: "year", Scope: "api_key+resource",
	}); err != nil {
		t.Fatal(err)
	}

	c.REST(http.MethodPost, "/api/v1/ratelimit/check", `{"client_id":"ann","api_key":"abc","resource":"/x","weight":2,"policies":["keys"]}`)
	want := "sha256:ba7816bf8f01cfea /x keys 1/0, total 1/0"
	if got, _ := topOf(t, c, ""); got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestCountingAllowedCheckDoesNotAllocate(t *testing.T) {
	l := &service{decisions: newDecisions()}
	p := &plan{}
	if n := testing.AllocsPerRun(100, func() { l.count(p, "api", "client+api_key", false, false) }); n != 0 {
		t.Errorf("got %v allocations, want 0", n)
	}
}
