package tenant_test

import (
	"fmt"
	"strings"
	"testing"
)

func TestSenderCannotReachExistingTasks(t *testing.T) {
	withTenants(t, func(shop, _, _ caller) {
		const enqueue, batch = "POST queues/shop%2Fq/tasks ", "POST queues/shop%2Fq/tasks:batch "
		id := shop.field("task_id", enqueue+`{"unique_key":"k","payload":"original"}`)
		sender := shop.withGrants("send:queues:shop/q")
		sender.want(200, enqueue+`{"unique_key":"other"}`)
		sender.want(403, `POST queues/shop%2Fr/tasks {}`, "send:queues:shop/r")

		unrelatedReader := shop.withGrants("send:queues:shop/q", "read:queues:shop/unrelated")
		for task, missing := range map[string]string{
			`{"unique_key":"k","replace":true,"payload":"forged"}`: "write:queues:shop/q",
			`{"depends_on":["` + id + `"]}`:                        "read:queues:shop/q",
		} {
			sender.want(403, enqueue+task, missing)
			unrelatedReader.want(403, enqueue+task, missing)
			sender.want(403, batch+`{"tasks":[{},`+task+`]}`, missing)
		}
		shop.want(200, "GET tasks/"+id, "original")

		reader := shop.withGrants("send:queues:shop/q", "read:queues:shop/q")
		reader.want(200, enqueue+`{"depends_on":["`+id+`"]}`)
		for request, status := range map[string]int{enqueue + `{"unique_key":"k"}`: 409, batch + `{"tasks":[{"unique_key":"k"}]}`: 200} {
			reader.want(status, request, "DUPLICATE", id)
			if got := fmt.Sprint(sender.want(status, request, "DUPLICATE")); strings.Contains(got, id) {
				t.Errorf("%s: got %s, want a duplicate without the id of the existing task", request, got)
			}
		}
	})
}

func TestFollowUpNeedsOnlyTheRoleSendForItsQueue(t *testing.T) {
	withTenants(t, func(shop, _, _ caller) {
		id := shop.field("task_id", `POST queues/shop%2Fq/tasks {}`)
		worker := shop.withGrants("write:queues:shop/q", "send:queues:shop/next")
		leased := worker.want(200, `POST lease {"queue":"shop/q"}`)["tasks"].([]any)[0].(map[string]any)
		complete := func(followUp string) string {
			return fmt.Sprintf(`POST tasks/%s/complete {"lease_token":%q,"follow_ups":[%s]}`, id, leased["lease_token"], followUp)
		}

		worker.want(403, complete(`{"queue":"shop/other"}`), "send:queues:shop/other")
		worker.want(403, complete(`{"queue":"shop/next","unique_key":"k","replace":true}`), "write:queues:shop/next")
		worker.want(200, complete(`{"queue":"shop/next"}`))
	})
}

func TestClientCanDelegateOnlyTheRolesThatItsOwnInclude(t *testing.T) {
	withTenants(t, func(shop, _, root caller) {
		create := func(name, grant string) string {
			return fmt.Sprintf(`POST keys {"name":%q,"grants":[%q]}`, name, grant)
		}
		shop.withGrants("admin:keys", "read:queues").want(403, create("a", "send:queues:q"))
		shop.withGrants("admin:keys", "write:queues").want(200, create("from-writer", "send:queues:q"))

		sender := shop.withGrants("admin:keys", "send:queues")
		sender.wantEach(403, create("a", "read:queues:q"), create("a", "write:queues:q"))
		sender.want(200, create("from-sender", "send:queues:q"))
		sender.want(200, "GET keys", "from-sender")

		root.want(400, create("a", "send:files"), "has no role send")
	})
}
