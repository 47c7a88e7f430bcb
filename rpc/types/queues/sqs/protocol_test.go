package sqs

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func jsonOf(value any) string {
	text, _ := json.Marshal(value) // the tests pass only maps and strings
	return string(text)
}

// wantAttributes checks some attributes of a queue. An empty value means that the attribute must be absent.
func (n *node) wantAttributes(queue string, want map[string]string) {
	n.t.Helper()
	got, _ := n.mustDo("GetQueueAttributes", `"QueueUrl": %q, "AttributeNames": ["All"]`, queue)["Attributes"].(object)
	for name, value := range want {
		if text, isPresent := got[name].(string); text != value || isPresent != (value != "") {
			n.t.Errorf("attribute %s of %s: got %v, want %q", name, queue, got[name], value)
		}
	}
}

func (n *node) tags(queue string) string {
	n.t.Helper()
	return jsonPath(n.mustDo("ListQueueTags", `"QueueUrl": %q`, queue), "Tags")
}

// Terraform's AWS provider sends its defaults with every CreateQueue, and after each change it polls until it reads back what it has set.
func TestTerraformReadsBackWhatItSets(t *testing.T) {
	withNode(t, func(n *node) {
		n.mustDo("CreateQueue", `"QueueName": "dead.fifo", "Attributes": {"FifoQueue": "true"}`)
		created := map[string]string{
			"DelaySeconds": "0", "MaximumMessageSize": "262144", "MessageRetentionPeriod": "345600", "ReceiveMessageWaitTimeSeconds": "0",
			"VisibilityTimeout": "30", "FifoQueue": "true", "ContentBasedDeduplication": "true", "DeduplicationScope": "messageGroup",
			"FifoThroughputLimit": "perMessageGroupId", "SqsManagedSseEnabled": "false", "KmsDataKeyReusePeriodSeconds": "600",
			"RedrivePolicy":      `{"deadLetterTargetArn":"arn:aws:sqs:us-east-1:000000000000:dead.fifo","maxReceiveCount":4}`,
			"RedriveAllowPolicy": `{"redrivePermission":"allowAll"}`,
		}

		for range 2 { // the SDK may retry
			n.mustDo("CreateQueue", `"QueueName": "f.fifo", "Attributes": %s, "tags": {"team": "shop"}`, jsonOf(created))
		}
		n.wantAttributes("f.fifo", created)
		n.want("tags", n.tags("f.fifo"), "map[team:shop]")

		// The provider removes an attribute by setting it to the empty string.
		changed := map[string]string{"RedrivePolicy": "", "RedriveAllowPolicy": "", "Policy": "", "KmsMasterKeyId": "", "FifoQueue": "true", "FifoThroughputLimit": "perQueue"}
		n.mustDo("SetQueueAttributes", `"QueueUrl": "f.fifo", "Attributes": %s`, jsonOf(changed))
		maps.Copy(created, changed)
		n.wantAttributes("f.fifo", created)
		n.want("unset attributes", n.mustDo("GetQueueAttributes", `"QueueUrl": "q", "AttributeNames": ["Policy", "KmsMasterKeyId", "FifoThroughputLimit"]`), "map[]")

		n.mustDo("DeleteQueue", `"QueueUrl": "f.fifo"`)
		n.wantError("NonExistentQueue", "", "GetQueueAttributes", `"QueueUrl": "f.fifo"`)
		n.wantError("NonExistentQueue", "", "ListQueueTags", `"QueueUrl": "f.fifo"`)
	})
}

func TestAttributesThatPromiseProtectionAreRejected(t *testing.T) {
	withNode(t, func(n *node) {
		for _, c := range [][2]string{
			{"Policy", `{"Statement":[{"Effect":"Deny"}]}`},
			{"KmsMasterKeyId", "alias/aws/sqs"},
			{"SqsManagedSseEnabled", "true"},
			{"RedriveAllowPolicy", `{"redrivePermission":"denyAll"}`},
			{"RedriveAllowPolicy", `{"redrivePermission":"byQueue","sourceQueueArns":["arn:aws:sqs:r:0:q"]}`},
		} {
			n.wantError("InvalidAttributeValue", c[0], "CreateQueue", `"QueueName": "new", "Attributes": {%q: %q}`, c[0], c[1])
			n.wantError("InvalidAttributeValue", c[0], "SetQueueAttributes", `"QueueUrl": "q", "Attributes": {%q: %q}`, c[0], c[1])
		}

		n.wantError("NonExistentQueue", "", "GetQueueUrl", `"QueueName": "new"`)
	})
}

func TestEncryptionCanBeDeclaredOnlyIfAllNodesConfirmIt(t *testing.T) {
	withNode(t, func(n *node) {
		const enable = `"QueueUrl": "q", "Attributes": {"SqsManagedSseEnabled": "true"}`
		n.HandleGather("queues/encrypted", func([]byte) ([]byte, error) { return nil, nil })
		n.wantError("ServiceUnavailable", "does not respond", "SetQueueAttributes", enable)

		n.HandleGather("queues/encrypted", func([]byte) ([]byte, error) { return []byte("true"), nil })
		n.mustDo("SetQueueAttributes", enable)
		n.want("the stored setting", jsonPath(n.rest("GET", "queues/q", ""), "settings.sqs.encrypted"), true)

		// The node that serves the request knows that it does not encrypt.
		n.wantAttributes("q", map[string]string{"SqsManagedSseEnabled": "false"})
	})
}

func TestTagsAreMergedRemovedAndDeletedWithTheirQueue(t *testing.T) {
	withNode(t, func(n *node) {
		n.mustDo("TagQueue", `"QueueUrl": "q", "Tags": {"a": "1", "A": "", "b": "2"}`)
		n.mustDo("TagQueue", `"QueueUrl": "q", "Tags": {"a": "3"}`)
		n.mustDo("UntagQueue", `"QueueUrl": "q", "TagKeys": ["b", "missing"]`)
		n.want("tags", n.tags("q"), "map[A: a:3]")
		n.want("tags in the REST API", jsonPath(n.rest("GET", "queues/q", ""), "settings.tags"), "map[A: a:3]")
		n.wantError("QueueAlreadyExists", "tags", "CreateQueue", `"QueueName": "q", "tags": {"a": "1"}`)

		n.mustDo("DeleteQueue", `"QueueUrl": "q"`)
		n.wantError("NonExistentQueue", "", "TagQueue", `"QueueUrl": "q", "Tags": {"a": "1"}`)
		n.mustDo("CreateQueue", `"QueueName": "q"`)
		n.want("tags of a new queue of the same name", n.tags("q"), "<nil>")
	})
}

func TestTagsAreLimited(t *testing.T) {
	withNode(t, func(n *node) {
		full := make(map[string]string)
		for i := range 50 {
			full[fmt.Sprint(i)] = strings.Repeat("ä", 256)
		}
		n.mustDo("TagQueue", `"QueueUrl": "q", "Tags": %s`, jsonOf(full))

		n.wantError("InvalidParameterValue", "51 tags", "TagQueue", `"QueueUrl": "q", "Tags": {"more": ""}`)
		n.wantError("InvalidParameterValue", "256", "TagQueue", `"QueueUrl": "q", "Tags": {"0": %q}`, strings.Repeat("x", 257))
		n.wantError("InvalidParameterValue", "empty", "TagQueue", `"QueueUrl": "q", "Tags": {"": "x"}`)
		n.want("tags", n.tags("q"), full)
	})
}

func TestTagsAndNewAttributesWaitForAllNodesToUpgrade(t *testing.T) {
	withNode(t, func(n *node) {
		n.InitialTopology.Nodes[0].Level = fsm.MessagesLevel - 1
		n.wantError("ServiceUnavailable", "tags", "TagQueue", `"QueueUrl": "q", "Tags": {"a": "1"}`)
		n.wantError("ServiceUnavailable", "attributes", "SetQueueAttributes", `"QueueUrl": "q", "Attributes": {"SqsManagedSseEnabled": "false"}`)
		n.want("tags", n.tags("q"), "<nil>")
	})
}

func TestReceiveIgnoresParametersThatDoNotApply(t *testing.T) {
	withNode(t, func(n *node) {
		const ignored = `, "ReceiveRequestAttemptId": "1", "MessageSystemAttributeNames": ["VisibilityTimeout", "Policy"]`
		n.send("q", "a", "")
		n.receive("q", ignored, "a")
		n.receive("q", ignored)
	})
}

func TestTraceHeaderOfRequestReachesConsumerUnlessMessageHasItsOwn(t *testing.T) {
	withNode(t, func(n *node) {
		n.tamper = func(r *http.Request) { r.Header.Set("X-Amzn-Trace-Id", "Root=request") }
		sent := n.mustDo("SendMessageBatch", `"QueueUrl": "q", "Entries": [{"Id": "a", "MessageBody": "a"},
			{"Id": "b", "MessageBody": "b", "MessageSystemAttributes": {"AWSTraceHeader": {"DataType": "String", "StringValue": "Root=own"}}}]`)
		n.want("digest of system attributes that the client did not send", jsonPath(sent, "Successful.0.MD5OfMessageSystemAttributes"), "<nil>")

		n.tamper = func(r *http.Request) { r.Header.Set("X-Amzn-Trace-Id", "\xff") }
		n.send("q", "c", "")

		received := n.receive("q", "", "a", "b", "c")
		for i, want := range []string{"Root=request", "Root=own", "<nil>"} {
			n.want("AWSTraceHeader", jsonPath(received[i], "Attributes.AWSTraceHeader"), want)
		}
	})
}

func TestAttributeNamesMayHaveAccentedLetters(t *testing.T) {
	withNode(t, func(n *node) {
		n.send("q", "a", `, "MessageAttributes": {"größe": {"DataType": "Number", "StringValue": "1"}}`)
		n.want("the attribute", jsonPath(n.receive("q", `, "MessageAttributeNames": ["All"]`, "a")[0], "MessageAttributes.größe.StringValue"), 1)
	})
}

func TestConsumerCanReceiveAndDeleteButNotSend(t *testing.T) {
	withNode(t, func(n *node) {
		n.send("q", "a", "")
		n.signAs("worker", "consume:queues:q")
		n.mustDo("GetQueueUrl", `"QueueName": "q"`)
		m := n.receive("q", "", "a")[0]
		n.mustDo("ChangeMessageVisibility", `%s, "VisibilityTimeout": 60`, receiptFields("q", m))
		n.mustDo("DeleteMessage", "%s", receiptFields("q", m))

		n.wantError("AccessDenied", "send:queues:q", "SendMessage", `"QueueUrl": "q", "MessageBody": "b"`)
		n.wantError("AccessDenied", "", "PurgeQueue", `"QueueUrl": "q"`)
		n.wantError("AccessDenied", "", "TagQueue", `"QueueUrl": "q", "Tags": {"a": "1"}`)
	})
}
