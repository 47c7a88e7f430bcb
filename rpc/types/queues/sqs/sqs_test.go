package sqs

import (
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestMessagesAndTasksAreInterchangeable(t *testing.T) {
	withNode(t, func(n *node) {
		id := jsonPath(n.send("q", `{"to":"ann"}`, `, "MessageGroupId": "ann", "MessageAttributes": {
			"holdfast.type": {"DataType": "String", "StringValue": "welcome"}, "b": {"DataType": "Binary.png", "BinaryValue": "AAE="}}`), "MessageId")
		task := n.rest("POST", "queues/q/lease", `{"types": ["welcome"]}`)
		n.want("the task", []string{jsonPath(task, "tasks.0.message_id"), jsonPath(task, "tasks.0.payload.to"), jsonPath(task, "tasks.0.fairness_key")}, []string{id, "ann", "ann"})
		n.want("its attribute", jsonPath(task, "tasks.0.attributes.b"), "map[type:Binary.png value:AAE=]")

		n.rest("POST", "queues/q/tasks", `{"type": "resize", "payload_base64": "/w=="}`)
		m := n.receive("q", `, "MessageAttributeNames": ["All"]`, "/w==")[0]
		n.want("the attributes of a task with bytes", jsonPath(m, "MessageAttributes"),
			"map[holdfast.encoding:map[DataType:String StringValue:base64] holdfast.type:map[DataType:String StringValue:resize]]")
		n.rest("POST", "tasks/"+jsonPath(m, "MessageId")+"/complete", fmt.Sprintf(`{"lease_token": %q}`, jsonPath(m, "ReceiptHandle")))
	})
}

func TestMessageIsRedeliveredWithoutBackoffOrLimitByDefault(t *testing.T) {
	withNode(t, func(n *node) {
		n.send("q", "a", "")
		for count := 1; count <= 30; count++ {
			m := n.receive("q", "", "a")[0]
			n.want("receive count", jsonPath(m, "Attributes.ApproximateReceiveCount"), count)
			n.want("first receive", jsonPath(m, "Attributes.ApproximateFirstReceiveTimestamp"), jsonPath(m, "Attributes.SentTimestamp"))
			advance(30*time.Second - time.Millisecond)
			n.receive("q", "")
			advance(time.Millisecond)
		}
	})
}

func TestChangeMessageVisibility(t *testing.T) {
	withNode(t, func(n *node) {
		n.send("q", "a", "")
		m := n.receive("q", "", "a")[0]
		n.mustDo("ChangeMessageVisibility", `%s, "VisibilityTimeout": 100`, receiptFields("q", m))
		advance(99 * time.Second)
		n.receive("q", "")

		resp := n.mustDo("ChangeMessageVisibilityBatch", `"QueueUrl": "q", "Entries": [{"Id": "x", "ReceiptHandle": "no"}, {"Id": "y", "ReceiptHandle": %q}]`, jsonPath(m, "ReceiptHandle"))
		n.want("results", []string{jsonPath(resp, "Failed.0.Id"), jsonPath(resp, "Failed.0.Code"), jsonPath(resp, "Successful")}, "[x ReceiptHandleIsInvalid [map[Id:y]]]")
		n.receive("q", "", "a")
	})
}

func TestLongPollReturnsDelayedMessageWhenDue(t *testing.T) {
	withNode(t, func(n *node) {
		n.mustDo("SetQueueAttributes", `"QueueUrl": "q", "Attributes": {"DelaySeconds": "15", "ReceiveMessageWaitTimeSeconds": "20"}`)
		began := time.Now()
		n.send("q", "a", "")
		n.want("delayed messages", jsonPath(n.mustDo("GetQueueAttributes", `"QueueUrl": "q", "AttributeNames": ["ApproximateNumberOfMessagesDelayed"]`), "Attributes"),
			"map[ApproximateNumberOfMessagesDelayed:1]")
		n.receive("q", "", "a")
		n.want("the time of the poll", time.Since(began).Round(100*time.Millisecond), 15*time.Second)
	})
}

func TestFIFOQueueKeepsOrderOfGroupsAndDeduplicatesForFiveMinutes(t *testing.T) {
	withNode(t, func(n *node) {
		create := func() {
			n.mustDo("CreateQueue", `"QueueName": "f.fifo", "Attributes": {"FifoQueue": "true", "ContentBasedDeduplication": "true"}`)
		}
		const inG, inH = `, "MessageGroupId": "g"`, `, "MessageGroupId": "h"`
		create()
		first := n.send("f.fifo", "a", inG)
		n.send("f.fifo", "b", inG)
		n.send("f.fifo", "c", inH)
		received := n.receive("f.fifo", `, "VisibilityTimeout": 3600`, "a", "b", "c")
		n.delete("f.fifo", received[0])
		n.setVisibility("f.fifo", received[1], 0)
		n.want("the response to a repetition", n.send("f.fifo", "a", inG), first)
		advance(5 * time.Minute)
		n.send("f.fifo", "b", inG) // the first b is still waiting

		const attempt = `, "ReceiveRequestAttemptId": "1"`
		n.receive("f.fifo", attempt, "b", "b")
		n.delete("f.fifo", n.receive("f.fifo", attempt, "b", "b")...)
		advance(time.Minute)
		n.receive("f.fifo", "")

		n.mustDo("DeleteQueue", `"QueueUrl": "f.fifo"`)
		create()
		n.send("f.fifo", "b", inG)
		n.receive("f.fifo", "", "b")
	})
}

func TestQueuesAreCreatedListedPurgedAndDeleted(t *testing.T) {
	withNode(t, func(n *node) {
		const create = `"QueueName": "shop/mail", "Attributes": {"VisibilityTimeout": "%d"}`
		url := jsonPath(n.mustDo("CreateQueue", create, 60), "QueueUrl")
		n.want("URL", url, "http://example.com/000000000000/shop%2Fmail")
		n.mustDo("CreateQueue", create, 60)
		n.wantError("QueueAlreadyExists", "VisibilityTimeout", "CreateQueue", create, 61)
		page := n.mustDo("ListQueues", `"MaxResults": 1`)
		n.want("the second page", n.mustDo("ListQueues", `"NextToken": %q`, page["NextToken"]), "map[QueueUrls:["+url+"]]")

		n.send(url, "in flight", "")
		m := n.receive(url, "", "in flight")[0]
		n.send(url, "waiting", "")
		n.mustDo("PurgeQueue", `"QueueUrl": %q`, url)
		advance(time.Hour)
		n.receive(url, "")

		n.send(url, "a", "")
		n.mustDo("DeleteQueue", `"QueueUrl": %q`, url)
		n.wantError("NonExistentQueue", "", "GetQueueUrl", `"QueueName": "shop/mail"`)
		n.wantError("NonExistentQueue", "", "SendMessage", `"QueueUrl": %q, "MessageBody": "a"`, url)
		n.wantError("NonExistentQueue", "", "DeleteMessage", "%s", receiptFields(url, m))
	})
}

func TestSendMessageBatchRejectsOnlyInvalidEntries(t *testing.T) {
	withNode(t, func(n *node) {
		large := strings.Repeat("x", 200_000)
		resp := n.mustDo("SendMessageBatch", `"QueueUrl": "q", "Entries": [{"Id": "a", "MessageBody": %q}, {"Id": "b", "MessageBody": "\u0000"},
			{"Id": "c", "MessageBody": "c", "MessageAttributes": {"n": {"DataType": "Number", "StringValue": "x"}}}, {"Id": "d", "MessageBody": %[1]q}]`, large)
		n.want("results", []string{jsonPath(resp, "Successful.0.Id"), jsonPath(resp, "Successful.1.Id"), jsonPath(resp, "Failed.0.Code"), jsonPath(resp, "Failed.1.Code")},
			"[a d InvalidMessageContents InvalidParameterValue]")
		n.receive("q", "", large, large)
	})
}

func TestUndecodableEntryFailsAlone(t *testing.T) {
	withNode(t, func(n *node) {
		resp := n.mustDo("SendMessageBatch", `"QueueUrl": "q", "Entries": [{"MessageBody": "cut \ud83d", "Id": "a"},
			{"Id": "b", "MessageBody": 7}, {"Id": "c", "MessageBody": "fine"}]`)
		n.want("results", []string{jsonPath(resp, "Failed.0.Id"), jsonPath(resp, "Failed.0.Code"), jsonPath(resp, "Failed.1.Id"), jsonPath(resp, "Successful.0.Id")},
			"[a InvalidMessageContents b c]")
		n.receive("q", "", "fine")

		resp = n.mustDo("DeleteMessageBatch", `"QueueUrl": "q", "Entries": [{"Id": "a", "ReceiptHandle": 7}]`)
		n.want("the failed entry", jsonPath(resp, "Failed.0.Id"), "a")
	})
}

func TestUnsupportedOrInvalidRequestsReturnSpecificErrors(t *testing.T) {
	withNode(t, func(n *node) {
		n.mustDo("CreateQueue", `"QueueName": "f.fifo", "Attributes": {"FifoQueue": "true"}`)
		const q, entry = `"QueueUrl": "q", `, `{"Id": "a", "MessageBody": "a"}`
		for _, c := range [][4]string{
			{"UnsupportedOperation", "AddPermission", "AddPermission", ``},
			{"UnsupportedOperation", "Future", "SendMessage", q + `"MessageBody": "a", "Future": 1`},
			{"InvalidAttributeName", "Color", "GetQueueAttributes", q + `"AttributeNames": ["Color"]`},
			{"InvalidAttributeName", "FIFO", "CreateQueue", `"QueueName": "t", "Attributes": {"FifoThroughputLimit": "perQueue"}`},
			{"InvalidAttributeValue", "FifoQueue", "SetQueueAttributes", `"QueueUrl": "f.fifo", "Attributes": {"FifoQueue": "false"}`},
			{"InvalidParameterValue", "MessageGroupId", "SendMessage", q + `"MessageBody": "a", "MessageGroupId": ""`},
			{"InvalidParameterValue", "MessageGroupId", "SendMessageBatch", `"QueueUrl": "f.fifo", "Entries": [` + entry + `]`},
			{"InvalidParameterValue", "control", "SendMessage", q + `"MessageBody": "a", "MessageAttributes": {"n": {"DataType": "String", "StringValue": "\b"}}`},
			{"InvalidAttributeValue", "262144", "SetQueueAttributes", q + `"Attributes": {"MaximumMessageSize": "262145"}`},
			{"InvalidParameterValue", "FifoQueue", "CreateQueue", `"QueueName": "t.fifo"`},
			{"InvalidParameterValue", "MaxNumberOfMessages", "ReceiveMessage", q + `"MaxNumberOfMessages": 11`},
			{"InvalidParameterValue", "DelaySeconds", "SendMessage", q + `"MessageBody": "a", "DelaySeconds": "1"`},
			{"InvalidParameterValue", "AWS.", "SendMessage", q + `"MessageBody": "a", "MessageAttributes": {"AWS.SenderId": {"DataType": "String", "StringValue": "x"}}`},
			{"InvalidParameterValue", "MessageDeduplicationId", "SendMessage", `"QueueUrl": "f.fifo", "MessageBody": "a", "MessageGroupId": "g"`},
			{"MissingParameter", "MessageGroupId", "SendMessage", `"QueueUrl": "f.fifo", "MessageBody": "a"`},
			{"MissingParameter", "QueueUrl", "PurgeQueue", ``},
			{"EmptyBatchRequest", "", "DeleteMessageBatch", q + `"Entries": []`},
			{"BatchEntryIdsNotDistinct", "", "SendMessageBatch", q + `"Entries": [` + entry + `,` + entry + `]`},
			{"TooManyEntriesInBatchRequest", "", "SendMessageBatch", q + `"Entries": [` + strings.Repeat(entry+",", 10) + entry + `]`},
		} {
			n.wantError(c[0], c[1], c[2], "%s", c[3])
		}

		n.receive("q", "")
	})
}

func TestSendMessageEnforcesQueueQuota(t *testing.T) {
	withNode(t, func(n *node) {
		n.rest("PATCH", "queues/q", `{"max_tasks": 1}`)
		n.send("q", "a", "")
		n.wantError("OverLimit", "quota", "SendMessage", `"QueueUrl": "q", "MessageBody": "b"`)
	})
}

func TestQueueTimeoutDoesNotShortenVisibilityTimeout(t *testing.T) {
	withNode(t, func(n *node) {
		n.rest("PATCH", "queues/q", `{"timeout": 2}`)
		n.send("q", "a", "")
		n.receive("q", "", "a")
		advance(29 * time.Second)
		n.receive("q", "")
	})
}

func TestRevokedHandleDeletesNothing(t *testing.T) {
	withNode(t, func(n *node) {
		n.send("q", "a", "")
		m := n.receive("q", "", "a")[0]
		n.rest("POST", "tasks/"+jsonPath(m, "MessageId")+"/retry", `{"force": true}`)
		n.delete("q", m)
		n.receive("q", "", "a")
		n.delete("q", m)
		advance(time.Minute)
		n.receive("q", "", "a")
	})
}

func TestReceiveAttemptIDIsReusableAfterVisibilityTimeout(t *testing.T) {
	withNode(t, func(n *node) {
		const attempt = `, "ReceiveRequestAttemptId": "1"`
		n.mustDo("CreateQueue", `"QueueName": "f.fifo", "Attributes": {"FifoQueue": "True", "ContentBasedDeduplication": "True"}`)
		n.send("f.fifo", "a", `, "MessageGroupId": "g"`)

		for _, more := range []string{attempt, attempt, attempt + `, "WaitTimeSeconds": 1`} {
			n.receive("f.fifo", more, "a")
			advance(time.Minute)
		}
	})
}

func TestReceiveAttemptIDOutlastsEmptyPollsAndExpiresInMinutes(t *testing.T) {
	withNode(t, func(n *node) {
		const attempt = `, "ReceiveRequestAttemptId": "1"`
		n.mustDo("CreateQueue", `"QueueName": "f.fifo", "Attributes": {"FifoQueue": "True", "ContentBasedDeduplication": "True"}`)
		for range 40 {
			n.receive("f.fifo", attempt)
		}

		n.send("f.fifo", "a", `, "MessageGroupId": "g"`)
		n.receive("f.fifo", attempt, "a")

		shard := n.ShardForKey("f.fifo")
		n.want("has idempotency records", shard.Machine.Applied().OneShots > 0, true)
		advance(6 * time.Minute)
		shard.SweepUntil(servetest.Now())
		n.want("idempotency records after 6 minutes", shard.Machine.Applied().OneShots, 0)
	})
}

func TestIdempotencyKeyIsRejected(t *testing.T) {
	withNode(t, func(n *node) {
		n.tamper = func(r *http.Request) { r.Header.Set("Idempotency-Key", "k") }
		n.wantError("InvalidParameterValue", "Idempotency-Key", "SendMessage", `"QueueUrl": "q", "MessageBody": "a"`)
	})
}

func TestKeepSQSPreservesFirstSettings(t *testing.T) {
	withNode(t, func(n *node) {
		n.rest("PATCH", "queues/new", `{"sqs": {"visibility_timeout": 10}, "keep_sqs": true}`)
		second := n.rest("PATCH", "queues/new", `{"sqs": {"visibility_timeout": 600}, "keep_sqs": true}`)
		n.want("visibility timeout", jsonPath(second, "settings.sqs.visibility_timeout"), 10)
	})
}

func TestQueueNameIsURLPathAfterAccountID(t *testing.T) {
	for url, want := range map[string]string{
		"https://sqs.example.com/123456789012/t/orders":             "t/orders",
		"http://proxy/sqs/000000000000/t%2Forders":                  "t/orders",
		"000000000000/123456789012/orders":                          "123456789012/orders",
		"http://localhost:9324/orders":                              "orders",
		"http://localhost:9324/queue/orders":                        "orders",
		"http://localhost:4566/queue/eu-west-1/000000000000/orders": "orders",
		"http://localhost:9324/000000000000/queue/orders":           "queue/orders",
		"http://localhost:9324/queue":                               "queue",
		"t/orders":                                                  "t/orders",
	} {
		if got, err := (&queueRef{url}).name(); got != want {
			t.Errorf("%s: got %q, %v, want %q", url, got, err, want)
		}
	}
}

func FuzzNoRequestIsAnInternalFailure(f *testing.F) {
	f.Add("SendMessage", `"QueueUrl": "q", "MessageBody": "a", "MessageAttributes": {"n": {"DataType": "Binary", "BinaryValue": "AA=="}}`)
	f.Add("SetQueueAttributes", `"QueueUrl": "q", "Attributes": {"RedrivePolicy": "{\"maxReceiveCount\": 1}"}`)
	f.Add("DeleteMessageBatch", `"QueueUrl": "q", "Entries": [null, {"Id": "a", "ReceiptHandle": "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA"}]`)

	f.Fuzz(func(t *testing.T, action, members string) {
		withNode(t, func(n *node) {
			if resp, code := n.do(action, "%s", members); code == internalFailure.legacy || code == unavailable.legacy {
				n.t.Errorf("got %v, want success or a client error", resp)
			}
		})
	})
}
