package tenant_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestGrantsAreScopedByQueueScheduleAndWorkflow(t *testing.T) {
	withTenants(t, func(shop, bank, _ caller) {
		bank.wantEach(200, `POST queues/bank%2Fq/tasks {}`, `PUT schedules/bank%2Fs {"cron":"0 0 * * *","queue":"bank/q"}`)
		shop.wantIsolated(
			`POST queues/@%2Fq/tasks {}`, `POST queues/@%2Fq/tasks:batch {"tasks":[{}]}`, `POST lease:wait {"queue":"@/q"}`,
			`POST lease {"queues":["shop/q","@/r"]}`, `GET queues/@%2Fq`, `GET queues/@%2Fq/tasks`, `POST queues/@%2Fq/pause {}`,
			`POST queues/@%2Fq/dead/redrive {}`, `GET queues/@%2Fq/jobs/1`,
			`POST policies {"name":"@/p","rate_limit":1,"time_window":1}`, `PATCH queues/shop%2Fq {"rate_policy":"@/p"}`,
			`PUT schedules/@%2Fs {"cron":"0 0 * * *","queue":"shop/q"}`, `PUT schedules/shop%2Fs {"cron":"0 0 * * *","task":{"queue":"@/q"}}`,
			`POST schedules/@%2Fs/pause {}`, `POST workflows {"workflow_id":"shop/w","tasks":[{"name":"a","queue":"@/q"}]}`,
			`GET workflows/@%2Fw`, `POST workflows/@%2Fw/cancel {}`,
		)

		shop.want(403, `PUT schedules/shop%2Fs {"cron":"0 0 * * *"}`, "queues:default")
		shop.withGrants("admin:*:p*").want(403, `PATCH queues/pq {"rate_policy":"p1"}`)
		shop.want(200, "GET queues?page_size=1", "shop/q", `"next_page_token":""`)
		shop.want(200, "GET schedules?page_size=1", "shop/s", `"next_page_token":""`)
	})
}

func TestOtherTenantsTasksAreNotFound(t *testing.T) {
	withTenants(t, func(shop, bank, _ caller) {
		id := bank.field("task_id", `POST queues/bank%2Fq/tasks {}`)
		leased := bank.want(200, `POST lease {"queue":"bank/q"}`)["tasks"].([]any)[0].(map[string]any)
		task, token := " tasks/"+id, fmt.Sprintf(` {"lease_token":%q`, leased["lease_token"])
		shop.wantEach(404, "GET"+task, "GET"+task+"?queue=shop/q", "DELETE"+task, "POST"+task+"/cancel {}", "POST"+task+"/retry {}")
		shop.withGrants("write:queues:shop/*", "read:queues").want(404, "POST"+task+"/cancel {}")
		for _, verb := range []string{"/complete", "/fail", "/extend", "/release"} {
			shop.want(409, "POST"+task+verb+token+"}", "LEASE_LOST")
		}
		bank.want(403, "POST"+task+"/complete"+token+`,"follow_ups":[{"queue":"shop/q"}]}`)
		bank.want(200, "POST"+task+"/complete"+token+`,"result":"bank secret","follow_ups":[{}]}`)

		neighbor := 0 // find a shop queue with the same hash slot as the parent task's queue
		for routing.Slot(fmt.Sprint("shop/", neighbor)) != routing.Slot("bank/q") {
			neighbor++
		}
		child := `/tasks {"depends_on":["` + id + `"]}`
		for _, queue := range []string{"q", fmt.Sprint(neighbor)} {
			spy := shop.field("task_id", "POST queues/shop%2F"+queue+child)
			time.Sleep(time.Second)
			shop.want(200, "GET tasks/"+spy+"/dependencies/"+id, `"state":"unknown"`)
		}
		read := "GET tasks/" + bank.field("task_id", "POST queues/bank%2Fq"+child) + "/dependencies/" + id
		time.Sleep(time.Second)
		bank.want(200, read, "bank secret")
		shop.want(404, read)
	})
}
