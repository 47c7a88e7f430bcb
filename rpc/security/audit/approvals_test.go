package audit_test

import (
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/audit"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

const approvalRequired, approveFirst = "APPROVAL_REQUIRED", "POST approvals/1/approve {}"

// uses returns a targeting rule that refers to a segment.
func uses(segment string) string { return `"targeting":{"if":[{"$ref":"` + segment + `"},"on","off"]}` }

// protect creates and protects one resource of each kind. The flag "cart" has the prerequisite "base", which uses the flag segment "beta".
func (w *testCluster) protect() {
	w.t.Helper()
	w.do(`PUT segments/shop/beta {"keys":["a"]}`, `PUT segments/shop/beta {"keys":["b"]}`, "PUT flags/shop/base "+flag("on", uses("beta")),
		"PUT flags/shop/cart "+flag("off"), "PUT flags/shop/cart "+flag("on", `"prerequisites":[{"flag":"base","variant":"on"}]`),
		"PUT flags/shop/cart?env=test "+flag("off"), createPolicy, `PUT policies/api/clients {"client_ids":["a"]}`, importEnvoy,
		`POST protections {"kind":"flag","pattern":"shop/default/cart*"}`, `POST protections {"kind":"policy","pattern":"api*"}`,
		`POST protections {"kind":"envoy","pattern":"edge"}`, `POST protections {"kind":"session-policy","pattern":"web"}`,
		`POST policies {"name":"free","rate_limit":1,"time_window":1}`, "PUT flags/shop/free "+flag("on"))
}

// configuration returns a dump of all protectable resources, for detecting changes.
func (w *testCluster) configuration() (all string) {
	for _, path := range []string{"flag-sets", "policies", "policies/p1/clients", "envoy/domains", "session-policies", "protections"} {
		all += fmt.Sprint(w.REST("GET", "/api/v1/"+path, ""))
	}
	return all
}

func TestEveryChangeToProtectedTargetNeedsApproval(t *testing.T) {
	for _, line := range []string{
		"PUT flags/shop/cart " + flag("on"),
		"PUT flags/shop/cart2 " + flag("on"),
		"DELETE flags/shop/cart",
		"POST flags/shop/cart/revert {}",
		`POST flags/shop/cart/promote?env=test {"to_env":"default"}`,
		`POST flags/shop/cart/kill {"variant":"on"}`,
		`POST flag-sets/shop/apply {"prune":true,"document":{"flags":{}}}`,
		`PUT flag-sets/shop/split {"split":"flagd-0.15"}`,
		"PUT flags/shop/base " + flag("off"),
		`PUT segments/shop/beta {"keys":["c"]}`,
		"POST segments/shop/beta/revert {}",
		`POST policies {"name":"api2","rate_limit":1,"time_window":1}`,
		`PATCH policies/p1 {"name":"other"}`,
		`PATCH policies/free {"name":"api2"}`,
		"DELETE policies/p1",
		`PUT policies/p1/clients {"client_ids":["a"],"unlimited":true}`,
		`POST policies/p1/clients:unassign {"client_ids":["a"]}`,
		`POST policies:apply {"prune":true,"policies":[{"name":"new","rate_limit":1,"time_window":1,"clients":[{"client_id":"a"}]}]}`,
		strings.Replace(importEnvoy, "5", "6", 1),
		"DELETE envoy/domains/edge",
		`PUT session-policies/web {"max_sessions":3}`,
		"DELETE protections?kind=policy&pattern=api*",
	} {
		t.Run(strings.Fields(line)[1], func(t *testing.T) {
			run(t, func(t *testing.T, w *testCluster) {
				w.protect()
				before := w.configuration()

				for range 2 {
					if got := w.expect(w.ann, approvalRequired, line)["detail"].(string); !strings.HasPrefix(got, "request 1 ") {
						t.Errorf("got %q, want request 1", got)
					}
				}

				if got := w.do("GET approvals/1"); len(got["differences"].([]any)) == 0 || w.configuration() != before {
					t.Errorf("got %v and %s, want differences and no change", got, w.configuration())
				}
				if w.expect(w.bob, "", approveFirst); w.configuration() == before {
					t.Error("approving changed nothing")
				}
				if r := w.records(&pb.ListRecordsRequest{Who: "ann", Kind: "config"})[0]; r.ApprovedBy != "bob" || r.ApprovalId != 1 || r.Outcome != "OK" {
					t.Errorf("got %v, want a record with the approver", r)
				}
			})
		})
	}
}

func TestApprovalRequestHasNoAPIKey(t *testing.T) {
	for _, grant := range []string{"admin:limits", "admin:limits:shop*"} {
		for _, line := range []string{
			`PUT policies/shop/clients {"client_ids":["shop-secret-2"]}`,
			`POST policies/shop/clients:unassign {"client_ids":["shop-secret-1"]}`,
			`POST policies:apply {"policies":[{"name":"shop","scope":"api_key","rate_limit":1,"time_window":1,
				"clients":[{"client_id":"shop-secret-1"},{"client_id":"shop-secret-2"}]}]}`,
		} {
			run(t, func(t *testing.T, w *testCluster) {
				w.do(`POST policies {"name":"shop","scope":"api_key","rate_limit":1,"time_window":1}`,
					`PUT policies/shop/clients {"client_ids":["shop-secret-1"]}`, `POST protections {"kind":"policy","pattern":"shop"}`)

				w.expect(w.as("cid", grant), approvalRequired, line)
				if got := fmt.Sprint(w.do("GET approvals/1")); strings.Contains(got, "secret") {
					t.Errorf("%s with the grant %s: the request has a key: %s", line, grant, got)
				}
				w.expect(w.as("dan", grant), "", approveFirst)
			})
		}
	}
}

func TestKillSwitchNeedsApprovalOnlyToLift(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.protect()
		if got := w.do("POST flags/shop/base/guard {}"); got["action"] != "kill" {
			t.Errorf("got %v, want a kill", got)
		}

		w.do("POST flags/shop/cart/kill {}")
		w.expect(w.ann, approvalRequired, `POST flags/shop/cart/kill {"lift":true}`)
		w.expect(w.bob, "", approveFirst)
		if got := w.do("POST flags/shop/cart/guard {}"); got["action"] != "kill" {
			t.Errorf("got %v, want a kill instead of a revert", got)
		}
	})
}

func TestApproverMustBeAnotherPersonWithGrants(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.protect()
		local := w.As(access.Unrestricted(access.LocalName))
		secondKey := servetest.Principal(t, "second", "admin")
		secondKey.Person = "ann"
		w.expect(local, "PERMISSION_DENIED", "DELETE flags/shop/cart")
		w.expect(w.ann, approvalRequired, "DELETE flags/shop/cart")

		for _, c := range []servetest.Client{w.ann, w.As(secondKey), local, w.as("eve", "read")} {
			w.expect(c, "PERMISSION_DENIED", approveFirst)
		}

		tenant := w.as("tom", "admin:*:blog/*")
		writer := w.as("wes", "write:flags:shop/default")
		w.expect(tenant, "NOT_FOUND", approveFirst)

		for _, list := range []string{"approvals", "protections"} {
			if got := w.expect(tenant, "", "GET "+list); len(got[list].([]any)) > 0 {
				t.Errorf("another tenant sees %v", got)
			}
		}

		w.expect(tenant, "PERMISSION_DENIED", `POST protections {"kind":"flag","pattern":"*"}`)
		w.expect(writer, "", approveFirst)
		w.expect(w.ann, approvalRequired, "DELETE protections?kind=flag&pattern=shop/default/cart*")
		w.expect(writer, "PERMISSION_DENIED", "POST approvals/2/approve {}")
	})
}

func TestConcurrentApprovalsOfConflictingRequestsApplyExactlyOne(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.protect()
		w.expect(w.ann, approvalRequired, `PUT policies/api/clients {"client_ids":["a"],"blocked":true}`)
		w.expect(w.ann, approvalRequired, `PUT policies/api/clients {"client_ids":["a"],"unlimited":true}`)

		var applied atomic.Int32
		var all sync.WaitGroup
		for i := range 8 {
			all.Go(func() {
				if status, _ := w.bob.REST("POST", fmt.Sprintf("/api/v1/approvals/%d/approve", 1+i%2), "{}"); status == 200 {
					applied.Add(1)
				}
			})
		}

		if all.Wait(); applied.Load() != 1 {
			t.Errorf("got %d approvals, want 1", applied.Load())
		}
	})
}

func TestRejectedOrStaleRequestIsNotApplied(t *testing.T) {
	for interveningRequest, want := range map[string]string{
		"POST approvals/1/reject {}":            "rejected",
		"POST flags/shop/cart/kill {}":          "failed",
		`PUT segments/shop/next {"keys":["b"]}`: "failed",
	} {
		run(t, func(t *testing.T, w *testCluster) {
			w.protect()
			w.do(`PUT segments/shop/next {"keys":["a"]}`)
			w.expect(w.ann, approvalRequired, "PUT flags/shop/cart "+flag("on", uses("next")))
			w.do(interveningRequest)

			before := w.configuration()
			w.expect(w.bob, "CONFLICT", approveFirst)
			if got := w.do("GET approvals/1")["state"]; got != want || w.configuration() != before {
				t.Errorf("after %s: got the state %v, want %s and no change", interveningRequest, got, want)
			}
		})
	}
}

func TestOverridingProtectedPolicyNeedsApproval(t *testing.T) {
	const higher, toEveryone = `PATCH policies/free {"priority":1}`, `PUT policies/free/clients {"client_ids":["*"]}`
	const toA, toB = `PUT policies/free/clients {"client_ids":["a"]}`, `PUT policies/free/clients {"client_ids":["b"]}`
	for name, c := range map[string]struct {
		client string   // the client assigned to the protected policy
		lines  []string // requests; only the last one overrides the protected policy
	}{
		"priority":          {"a", []string{toA, higher}},
		"assignment":        {"a", []string{higher, toB, toA}},
		"everyone":          {"a", []string{higher, toEveryone}},
		"own priority":      {"a", []string{`PUT policies/free/clients {"client_ids":["a"],"priority":1}`}},
		"own policy":        {"*", []string{toA}},
		"specific resource": {"*", []string{toEveryone, `PATCH policies/free {"resource":"/login"}`}},
		"other resource":    {"*", []string{`PATCH policies/free {"resource":"/x*"}`, higher, toA, `PATCH policies/free {"resource":"/*"}`}},
		"scope":             {"a", []string{`PATCH policies/free {"scope":"ip"}`, higher, toA, `PATCH policies/free {"scope":"client"}`}},
		"shadow":            {"a", []string{`PATCH policies/free {"shadow":true}`, higher, toA, `PATCH policies/free {"shadow":false}`}},
		"inactive":          {"a", []string{`PATCH policies/free {"active":false}`, higher, toA, `PATCH policies/free {"active":true}`}},
		"apply":             {"a", []string{`POST policies:apply {"policies":[{"name":"free2","rate_limit":99,"time_window":1,"priority":1,"clients":[{"client_id":"a"}]}]}`}},
	} {
		t.Run(name, func(t *testing.T) {
			run(t, func(t *testing.T, w *testCluster) {
				w.do(`POST policies {"name":"api","rate_limit":1,"time_window":60,"resource":"/l*"}`, `PUT policies/api/clients {"client_ids":["`+c.client+`"]}`,
					`POST protections {"kind":"policy","pattern":"api"}`, `POST policies {"name":"free","rate_limit":99,"time_window":1,"resource":"/l*"}`)
				last := len(c.lines) - 1
				w.do(c.lines[:last]...)
				w.expect(w.ann, approvalRequired, c.lines[last])
				w.expect(w.as("tom", "read", "admin:limits:free*", "admin:limits:a"), "PERMISSION_DENIED", approveFirst)

				const check = `POST ratelimit/check {"client_id":"a","resource":"/login"}`
				if got := w.do(check, check); got["allowed"] == true {
					t.Errorf("got %v, want a denial by the protected policy", got)
				}

				w.expect(w.bob, "", approveFirst)
				if got := w.do(check); got["allowed"] != true {
					t.Errorf("got %v, want that the protected policy no longer applies", got)
				}
			})
		})
	}
}

func TestConcurrentChangesCannotJointlyOverrideProtectedPolicy(t *testing.T) {
	lines := []string{`PATCH policies/free {"priority":1}`, `PUT policies/free/clients {"client_ids":["a"]}`}
	for i, line := range lines {
		run(t, func(t *testing.T, w *testCluster) {
			w.protect()
			w.afterNextQuery = func() { w.do(lines[1-i]) }
			w.expect(w.ann, "CONFLICT", line)
		})
	}
}

func TestPriorityApprovalFailsAfterAssignmentsChange(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		w.protect()
		w.do(`PUT policies/free/clients {"client_ids":["a"]}`)
		w.expect(w.ann, approvalRequired, `PATCH policies/free {"priority":1}`)
		w.do(`PUT policies/free/clients {"client_ids":["*"]}`)
		w.expect(w.bob, "CONFLICT", approveFirst)
	})
}

func TestProtectionsAreLimitedPerTenant(t *testing.T) {
	run(t, func(t *testing.T, w *testCluster) {
		const line = `POST protections {"kind":"policy","pattern":"%s/%d"}`
		shop := w.as("eve", "admin:*:shop/*")
		for i := range 100 {
			w.expect(shop, "", fmt.Sprintf(line, "shop", i))
		}

		w.expect(shop, "EXHAUSTED", fmt.Sprintf(line, "shop", 100))
		w.expect(shop, "", fmt.Sprintf(line, "shop", 0))
		child := servetest.Principal(t, "key:child", "admin:*:shop/a/*")
		child.Person, child.FounderGrants = "eve", servetest.Principal(t, "key:eve", "admin:*:shop/*")
		w.expect(w.As(child), "EXHAUSTED", fmt.Sprintf(line, "shop/a", 0))
		w.expect(w.as("joe", "admin:*:bank/*"), "", fmt.Sprintf(line, "bank", 0))
		w.do(fmt.Sprintf(line, "shop", 100))
	})
}

func TestAssignmentThatCouldEvictProtectedPolicyNeedsApproval(t *testing.T) {
	run(t, func(_ *testing.T, w *testCluster) {
		w.protect()
		for i := range 16 {
			w.do(fmt.Sprintf(`POST policies {"name":"ip%d","rate_limit":1,"time_window":1,"scope":"ip","priority":%d}`, i, i))
			want := ""
			if i == 15 {
				want = approvalRequired
			}
			w.expect(w.ann, want, fmt.Sprintf(`PUT policies/ip%d/clients {"client_ids":["*"]}`, i))
		}
	})
}
