package queues

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestExplicitZeroIsRejectedForPositiveFields(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		task := n.wantLeased(n.mustEnqueue("q", ""))[0]
		for _, c := range [][3]string{
			{"queues/q/tasks", "max_attempts"},
			{"queues/q/tasks", "timeout"},
			{"queues/q/tasks", "expires_in"},
			{"queues/q/tasks", "priority"},
			{"queues/q/lease", "max"},
			{"queues/q/lease", "lease_seconds"},
			{"queues/q/dead/redrive", "limit"},
			{"tasks/" + task.TaskId + "/extend", "lease_seconds", fmt.Sprintf(`,"lease_token":%q`, task.LeaseToken)},
		} {
			if detail := n.send(400, "POST "+c[0], fmt.Sprintf(`{%q:0%s}`, c[1], c[2]))["detail"].(string); !strings.Contains(detail, c[1]) {
				t.Errorf("%s: got %q, want the name of the field", c[1], detail)
			}
		}
	})
}

func TestJobWithoutFilterRequiresAll(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.mustEnqueue("q", "")
		for _, action := range []string{"delete", "cancel", "retry"} {
			n.send(400, "POST queues/q/jobs", fmt.Sprintf(`{"action":%q}`, action))
		}
		wantEqual(t, "deleted", n.send(200, "POST queues/q/jobs", `{"action":"delete","all":true}`)["changed"], 1.0)
	})
}

func TestFailAcceptsInvalidUnicodeInError(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for text, want := range map[string]string{`cut \ud83d`: "cut \uFFFD", "cut \xf0\x9f": "cut \uFFFD", `\ud83d\ude00 \\ud83d`: `😀 \ud83d`} {
			task := n.wantLeased(n.mustEnqueue("q", ""))[0]
			n.send(200, "POST tasks/"+task.TaskId+"/fail", fmt.Sprintf(`{"lease_token":%q,"permanent":true,"error":"%s"}`, task.LeaseToken, text))
			wantEqual(t, "error", n.send(200, "GET tasks/"+task.TaskId, "")["error"], any(want))
		}
	})
}

func TestNonPortableJSONPayloadIsReturnedAsBase64(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		for payload, want := range map[string]bool{
			strings.Repeat("1", 5000): true, "1e999": true, `"\ud83d"`: true, strings.Repeat("[", 200) + strings.Repeat("]", 200): true,
			`"` + strings.Repeat("1", 5000) + `"`: false, `["\ud83d\ude00", -1.5e300]`: false,
		} {
			resp, err := n.Enqueue(t.Context(), &pb.NewTask{Queue: "q", Payload: []byte(payload)})
			wantEqual(t, "error", err, nil)
			_, encoded := n.send(200, "GET tasks/"+resp.TaskId, "")["payload_base64"]
			wantEqual(t, fmt.Sprintf("%.20s is encoded", payload), encoded, want)
		}
	})
}

func TestUnknownQueueOrTypeReturnsErrorOrWarning(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		n.mustEnqueue("q", `{"type":"mail"}`)
		n.send(404, "POST queues/typo/pause", "")
		n.send(404, "POST queues/typo/resume", "")
		wantEqual(t, "warnings for a wrong name", fmt.Sprint(n.send(200, "DELETE queues/qq", "")["warnings"]), `[there is no queue "qq": check the name]`)
		wantEqual(t, "warnings for a type that exists", n.send(200, "POST queues/q/pause", `{"type":"mail"}`)["warnings"], nil)
		wantEqual(t, "warnings", fmt.Sprint(n.send(200, "POST queues/q/pause", `{"type":"mial"}`)["warnings"]), `[queue "q" has no tasks of the type "mial": check the name]`)
	})
}

func TestForcedRetryRequiresAdmin(t *testing.T) {
	withNode(t, func(t *testing.T, n testNode) {
		id := n.wantLeased(n.mustEnqueue("q", ""))[0].TaskId
		for _, grant := range []string{"write:queues", "admin:queues:other", "admin:queues:q"} {
			status, _ := n.As(servetest.Principal(t, "ann", "write:queues", grant)).REST("POST", "/api/v1/tasks/"+id+"/retry", `{"force":true}`)
			wantEqual(t, "allowed with "+grant, status == 200, grant == "admin:queues:q")
		}
		n.wantLeased(id)
	})
}
