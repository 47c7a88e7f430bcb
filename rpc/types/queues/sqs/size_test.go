package sqs

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
)

// messageOfSize returns the JSON fields of a message of size bytes, most of which are in a binary attribute.
func messageOfSize(size int) string {
	value := base64.StdEncoding.EncodeToString(make([]byte, size-len("m"+"a"+"Binary")))
	return fmt.Sprintf(`"MessageBody": "m", "MessageAttributes": {"a": {"DataType": "Binary", "BinaryValue": %q}}`, value)
}

func TestMessageMayHave256KiBBeforeEncoding(t *testing.T) {
	withNode(t, func(n *node) {
		attributes := n.mustDo("GetQueueAttributes", `"QueueUrl": "q", "AttributeNames": ["MaximumMessageSize"]`)
		n.want("the default", jsonPath(attributes, "Attributes.MaximumMessageSize"), 262144)
		n.mustDo("SetQueueAttributes", `"QueueUrl": "q", "Attributes": {"MaximumMessageSize": "262144"}`)

		n.mustDo("SendMessage", `"QueueUrl": "q", "MessageBody": "%s"`, strings.Repeat(`\u003c`, sizes.MaxPayload))
		n.receive("q", "", strings.Repeat("<", sizes.MaxPayload))

		resp := n.mustDo("SendMessageBatch", `"QueueUrl": "q", "Entries": [{"Id": "a", %s}, {"Id": "b", %s}, {"Id": "c", %[1]s}]`,
			messageOfSize(sizes.MaxPayload), messageOfSize(sizes.MaxPayload+1))
		n.want("the failed entry", jsonPath(resp, "Failed.0.Id")+" "+jsonPath(resp, "Failed.0.Code"), "b InvalidParameterValue")
		n.receive("q", "", "m", "m")
	})
}

func TestLargestMessageReachesDeadLetterQueue(t *testing.T) {
	withNode(t, func(n *node) {
		n.mustDo("CreateQueue", `"QueueName": "source", "Attributes": {"RedrivePolicy": %q}`,
			`{"deadLetterTargetArn": "arn:aws:sqs:us-east-1:000000000000:q", "maxReceiveCount": 1}`)
		sent := n.mustDo("SendMessage", `"QueueUrl": "source", %s`, messageOfSize(sizes.MaxPayload))

		n.receive("source", "", "m")
		advance(time.Minute)
		n.receive("source", "")
		advance(time.Minute)

		got := n.receive("q", `, "MessageAttributeNames": ["All"]`, "m")[0]
		n.want("digest of the attributes", jsonPath(got, "MD5OfMessageAttributes"), sent["MD5OfMessageAttributes"])
	})
}
