package tenant_test

import (
	"fmt"
	"testing"
)

func TestOtherTenantsSessionsAreNotFound(t *testing.T) {
	withTenants(t, func(shop, bank, _ caller) {
		login := bank.want(200, `POST sessions {"user_id":"bank/bob","remember_me":true}`)
		session := fmt.Sprint(" sessions/", login["session_id"])
		token := fmt.Sprintf(` {"token":%q}`, login["token"])
		refresh := fmt.Sprintf(` {"refresh_token":%q}`, login["refresh_token"])
		byID := []string{"GET" + session, "DELETE" + session + "/flag", "PATCH" + session + `/attributes {"set":{"a":1}}`}
		byToken := []string{"POST sessions/refresh" + refresh, "POST sessions/logout" + refresh}

		shop.wantEach(404, byID...)
		shop.wantEach(401, append(byToken, "POST sessions/rotate"+token)...)
		shop.want(200, "POST sessions/validate"+token, `"reason":"unknown"`)
		shop.withGrants("write:sessions:shop/*", "read").want(200, "DELETE"+session, `"revoked":0`)

		bank.want(200, "POST sessions/validate"+token, `"valid":true`)
		bank.wantEach(200, append(byID, byToken...)...)
		bank.want(200, "GET"+session, "logged_out")
		shop.want(404, "GET"+session)
		bank.want(200, fmt.Sprintf(`POST sessions/rotate {"token":%q}`, bank.want(200, `POST sessions {"user_id":"bank/bob"}`)["token"]))
	})
}

func TestSessionGrantsAreScopedByUser(t *testing.T) {
	withTenants(t, func(shop, _, _ caller) {
		shop.wantIsolated(
			`POST sessions {"user_id":"@/a"}`, "GET users/@%2Fa/sessions", "GET users/@%2Fa/sessions/history", "GET sessions?user_id=@/a",
			"DELETE users/@%2Fa/sessions", "DELETE users/@%2Fa?types=sessions",
		)
		shop.wantEach(403, "GET sessions", "GET session-stats", `POST sessions:revoke {"type":"web"}`, "PUT session-policies/web {}")
	})
}

func TestTenantRetryReturnsOriginalResult(t *testing.T) {
	withTenants(t, func(shop, _, _ caller) {
		id := shop.field("session_id", `POST sessions {"user_id":"shop/a"}`)
		for attempt := range 2 {
			_, got := shop.cluster.As(shop.principal).REST("DELETE", "/api/v1/sessions/"+id, "", "Idempotency-Key", "k")
			if got["revoked"] != 1.0 {
				shop.t.Errorf("attempt %d: got %v, want 1 revoked session", attempt, got)
			}
			shop.want(200, "DELETE users/shop%2Fa?types=sessions")
		}
	})
}
