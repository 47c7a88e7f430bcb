package tenant_test

import "testing"

const flag = ` {"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"on"}`

func TestFlagGrantsAreScopedByFlagSet(t *testing.T) {
	withTenants(t, func(shop, bank, _ caller) {
		bank.want(200, "PUT flags/bank/f"+flag)
		shop.wantIsolated(
			"PUT flags/@/f"+flag, "GET flags/@/f", "GET flags/@", "GET flags/@/f/history", "POST flags/@/f/explain {}",
			`PUT segments/@/s {"keys":["a"]}`, "GET flag-sets/@/export", "GET flag-sets/@/stale", "POST flag-sets/@/usage {}",
			`PUT experiments/@/f {"control":"on","metrics":["m"]}`, `POST experiments/@/f/exposures {"unit":"u","variant":"on"}`,
			"GET experiments/@/f", `PUT flag-sets/@/split {"split":"flagd-0.15"}`, "POST flags/@/f/kill {}",
		)
		const evaluate = `POST /ofrep/v1/evaluate/flags/f {"context":{}}`
		shop.withGrants("read:flags:shop/default").want(200, evaluate, `"variant":"off"`)
		shop.want(200, "GET flag-sets", `"total":1`)
		shop.withGrants("admin:flags:shop/d*").want(403, `PUT flag-sets/shop/split {"split":"flagd-0.19"}`)

		shop.want(200, `POST flags/shop/f/kill {"lift":true}`)
		const promote = `POST flags/shop/f/promote {"to_env":"prod"}`
		shop.withGrants("write:flags:shop/default").want(403, promote, "write:flags:shop/prod")
		shop.withGrants("write:flags:shop/prod").want(403, promote, "read:flags:shop/default")
		shop.withGrants("write:flags:shop/prod", "read:flags:shop/default").want(200, promote)
	})
}
