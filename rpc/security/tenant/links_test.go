package tenant_test

import "testing"

const newLink = `POST links {"long_url":"https://example.org/",`

func TestOtherTenantsLinksAreNotFound(t *testing.T) {
	withTenants(t, func(shop, bank, root caller) {
		bank.wantEach(200, newLink+`"user_id":"bank/a","alias":"one"}`, newLink+`"user_id":"bank/a","alias":"old"}`, `PATCH links/old {"alias":"two"}`)
		root.want(200, newLink+`"alias":"ownerless"}`)

		shop.wantIsolated(
			newLink+`"user_id":"@/a","alias":"own"}`, `PATCH links/own {"user_id":"@/b"}`, "GET users/@%2Fb/links", "GET links?user_id=@/b",
			`POST links:batch {"links":[{"long_url":"https://example.org/","user_id":"@/c"}]}`, "DELETE users/@%2Fc/links",
		)

		shop.wantEach(403, newLink+`"title":"no owner"}`, `PATCH links/own {"user_id":null}`, `PATCH links/own {"user_id":""}`)
		shop.want(200, newLink+`"user_id":"shop/a","reuse":true}`)
		shop.want(200, "GET links:export", `"own"`)
		if got := shop.want(200, "GET links"); len(got["links"].([]any)) != 2 || got["total"] != nil {
			shop.t.Errorf("got %v, want 2 links and no total", got)
		}

		for code, status := range map[string]int{"one": 404, "two": 404, "ownerless": 404, "own": 200} {
			link := " links/" + code
			shop.wantEach(status, "GET"+link, "GET"+link+"/stats", "DELETE"+link+"/stats", "PATCH"+link+` {"user_id":"shop/a"}`, "DELETE"+link)
		}

		shop.wantEach(404, "GET links/one/qr", `PATCH links/one {"alias":"mine"}`)
	})
}

func TestReleasingTakenDownCodeRequiresLinksAdmin(t *testing.T) {
	withTenants(t, func(shop, _, root caller) {
		shop.wantEach(200, newLink+`"user_id":"shop/a","alias":"old","title":"private"}`, `PATCH links/old {"alias":"bad"}`)
		root.want(200, "POST links/bad/takedown {}")
		shop.want(403, `POST links/bad/takedown {"lift":true}`)

		for _, c := range []caller{shop, shop.withGrants("write")} {
			c.wantEach(409, "DELETE links/bad", `PATCH links/bad {"expires_at":"2000-01-02T00:00:00Z"}`)
		}

		shop.want(200, "DELETE users/shop%2Fa/links", `"deleted":1`)
		shop.want(409, newLink+`"user_id":"shop/a","alias":"bad"}`)
		root.want(200, "GET links/bad", `"user_id":""`, `"title":""`)
		root.want(200, "DELETE links/bad")
	})
}

func TestLinkImportCannotBypassAdminChecks(t *testing.T) {
	withTenants(t, func(shop, _, root caller) {
		const takenDown = `"user_id":"shop/a","imported":{"takedown_reason":"by order"}}`
		shop.want(403, newLink+takenDown)
		shop.want(200, `POST links:batch {"links":[{"long_url":"https://example.org/",`+takenDown+`]}`, "PERMISSION_DENIED")
		root.want(200, newLink+takenDown)
		const trailingDotAlias = `"user_id":"shop/a","alias":"other.","imported":{}}`
		shop.want(403, newLink+trailingDotAlias)
		root.want(200, newLink+trailingDotAlias)
		root.want(400, newLink+`"imported":{"created_at":"2100-01-01T00:00:00Z"}}`, "future")
	})
}

func TestGrantsAreScopedByLinkDomain(t *testing.T) {
	withTenants(t, func(shop, _, root caller) {
		root.wantEach(200, `POST link-domains {"name":"shop.example"}`, `POST link-domains {"name":"bank.example"}`)
		shop = shop.withGrants("write:links:shop/*", "write:links:shop.example")
		shop.wantIsolated(newLink+`"user_id":"shop/a","domain":"@.EXAMPLE"}`, "GET link-domains/@.example")
		shop.want(200, "GET link-domains", `"total":1`)
	})
}
