package tenant_test

import (
	"fmt"
	"strings"
	"testing"
)

const newPolicy = `POST policies {"rate_limit":1,"time_window":3600,`

func TestLimitGrantsAreScopedByPolicyAndClient(t *testing.T) {
	withTenants(t, func(shop, bank, root caller) {
		bank.want(200, newPolicy+`"name":"bank/p"}`, `"p1"`)
		shop.wantIsolated(
			newPolicy+`"name":"@/old"}`, `PATCH policies/p2 {"name":"@/p"}`, `PUT policies/p2/clients {"client_ids":["@/a","shop/b"]}`,
			"GET policies/@%2Fp/clients", "GET policies/@%2Fp/history", `POST ratelimit/check {"client_id":"@/a"}`,
			`POST ratelimit/peek {"client_id":"shop/a","policies":["@/p"]}`, "GET ratelimit/status?client_id=@/a",
			`POST ratelimit/record {"client_id":"@/a","tokens":-1}`, `POST ratelimit/reset {"client_id":"@/a"}`,
			`POST policies:apply {"prune":true,"policies":[{"name":"shop/p","rate_limit":2,"time_window":1,"clients":[{"client_id":"@/a"}]}]}`,
		)
		shop.want(403, `PUT policies/p2/clients {"client_ids":["*"]}`)
		shop.want(200, "GET policies?page_size=1", "shop/p", `"total":1`, `"next_page_token":""`)
		shop.withGrants("admin:*:shop/*", "admin:*:p*").wantEach(404,
			"GET policies/p1", "DELETE policies/p1", `PATCH policies/p1 {"name":"shop/x"}`, "GET policies/p1/clients", "GET policies/p1/history",
			`PUT policies/p1/clients {"client_ids":["shop/a"]}`, `POST ratelimit/check {"client_id":"shop/a","policies":["p1"]}`,
		)
		root.withGrants("admin:*:shop/*", "read").wantEach(403, "DELETE policies/p1", `PATCH policies/p1 {"rate_limit":9}`)
		bank.want(200, "GET policies/p1", `"revision":1`)

		for _, client := range []string{"*", "zoo/bank"} {
			root.want(200, `PUT policies/p2/clients {"client_ids":["`+client+`"]}`)
			shop.wantEach(403, "DELETE policies/p2", `PATCH policies/p2 {"rate_limit":9}`, "GET policies/p2/clients", `POST policies:apply {"prune":true}`)
			root.want(200, `POST policies/p2/clients:unassign {"client_ids":["`+client+`"]}`)
		}
		shop.wantEach(200, "GET policies/p2/history", "DELETE policies/p2")
	})
}

func TestCounterAccessRequiresGrantOnClientOrPolicy(t *testing.T) {
	withTenants(t, func(shop, bank, root caller) {
		root.wantEach(200, newPolicy+`"name":"all"}`, `PUT policies/all/clients {"client_ids":["*"]}`,
			newPolicy+`"name":"by-ip","scope":"ip"}`, `PUT policies/by-ip/clients {"client_ids":["*"]}`)
		shop.want(200, newPolicy+`"name":"shop/ip","scope":"ip"}`)
		shop.wantEach(403, `POST ratelimit/check {"client_id":"shop/a","ip":"192.0.2.1"}`, `POST ratelimit/reset {"ip":"192.0.2.1"}`)
		for _, allowed := range []string{`"allowed":true`, `"allowed":false`} {
			bank.want(200, `POST ratelimit/check {"client_id":"bank/a"}`, allowed)
			shop.want(200, `POST ratelimit/check {"client_id":"shop/a"}`, allowed)
			shop.want(200, `POST ratelimit/check {"ip":"192.0.2.1","policies":["shop/ip"]}`, allowed)
			bank.withGrants("write:limits:by-ip").want(200, `POST ratelimit/check {"ip":"192.0.2.1"}`, allowed)
		}
		shop.want(200, "GET ratelimit/top", "shop/a", "shop/ip", `"total_denied":2`)

		theirs := bank.field("reservation_id", `POST ratelimit/reserve {"check":{"client_id":"bank/b"}}`)
		ours := shop.field("reservation_id", `POST ratelimit/reserve {"check":{"ip":"192.0.2.2","policies":["shop/ip"]}}`)
		holds, _, _ := strings.Cut(theirs, ".")
		_, proof, _ := strings.Cut(ours, ".")
		refund := func(id string) string { return `POST ratelimit/refund {"reservation_id":"` + id + `"}` }
		shop.wantEach(403, refund(theirs), refund(holds), refund(holds+"."+proof))
		shop.want(200, refund(ours), `"refunded":1`)
		bank.want(200, refund(theirs), `"refunded":1`)
	})
}

func TestGrantsAreScopedByEnvoyDomain(t *testing.T) {
	withTenants(t, func(shop, bank, _ caller) {
		bank.want(200, `POST policies:importEnvoy {"yaml":"domain: bank/edge"}`)
		shop.wantIsolated(`POST policies:importEnvoy {"yaml":"domain: @/edge"}`, `POST /json {"domain":"@/edge","descriptors":[{}]}`)
		shop.want(200, "GET envoy/domains", "shop/edge", `"total":1`)
		shop.withGrants("read:limits:@*").want(404, "GET policies/@domains/history")
		shop.wantIsolated("DELETE envoy/domains/@%2Fedge")
	})
}

func TestTenantMayUseHalfOfEnvoyDomainLimit(t *testing.T) {
	withTenants(t, func(shop, bank, root caller) {
		const request = `POST policies:importEnvoy {"yaml":"domain: %s/%d"}`
		for i := range 500 {
			shop.want(200, fmt.Sprintf(request, "shop", i))
		}

		shop.want(429, fmt.Sprintf(request, "shop", 500), "EXHAUSTED")
		shop.want(200, fmt.Sprintf(request, "shop", 0))
		bank.want(200, fmt.Sprintf(request, "bank", 0))
		root.want(200, fmt.Sprintf(request, "shop", 500))
	})
}
