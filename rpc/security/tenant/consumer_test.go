package tenant_test

import (
	"fmt"
	"testing"
)

// leaseOne adds a task to shop/q and lets worker lease it. The result formats a request that reports on the lease, with more fields.
func leaseOne(shop, worker caller) (id string, report func(action, fields string) string) {
	id = shop.field("task_id", `POST queues/shop%2Fq/tasks {}`)
	leased := worker.want(200, `POST lease {"queue":"shop/q"}`)["tasks"].([]any)[0].(map[string]any)
	return id, func(action, fields string) string {
		return fmt.Sprintf(`POST tasks/%s/%s {"lease_token":%q%s}`, id, action, leased["lease_token"], fields)
	}
}

func TestConsumerRunsTasksButCannotAddOrChangeAny(t *testing.T) {
	withTenants(t, func(shop, _, root caller) {
		worker := shop.withGrants("consume:queues:shop/q")
		id, report := leaseOne(shop, worker)
		worker.wantEach(200, "GET tasks/"+id, report("extend", `,"lease_seconds":60`), report("progress", `,"percent":5`))

		worker.wantEach(403,
			`POST queues/shop%2Fq/tasks {}`, `POST lease {"queue":"shop/other"}`,
			"POST tasks/"+id+"/cancel {}", "POST tasks/"+id+"/retry {}", "DELETE tasks/"+id,
			report("complete", `,"follow_ups":[{}]`), report("complete", `,"follow_ups":[{"queue":"shop/q"}]`))
		worker.want(200, report("complete", ""))

		root.want(400, `POST keys {"name":"a","grants":["consume"]}`, "only for the area queues")
	})
}

func TestFollowUpInOwnQueueNeedsTheRoleSendForThatQueue(t *testing.T) {
	withTenants(t, func(shop, _, _ caller) {
		elsewhere := shop.withGrants("consume:queues:shop/*", "send:queues:shop/other")
		_, report := leaseOne(shop, elsewhere)
		elsewhere.want(409, report("complete", `,"follow_ups":[{}]`))

		sender := shop.withGrants("consume:queues:shop/*", "send:queues:shop/q")
		sender.want(403, report("complete", `,"follow_ups":[{"unique_key":"k","replace":true}]`))
		sender.want(200, report("complete", `,"follow_ups":[{}]`))
	})
}
