package sqs

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"time"
)

// signAs creates an API key with the given grant, signs later requests with its access key, and makes the listener require
// credentials.
func (n *node) signAs(name, grant string) {
	n.rest("POST", "keys", `{"name": "`+name+`", "grants": ["`+grant+`"]}`)
	n.newAccessKey(name)
	n.listen(true)
}

func (n *node) newAccessKey(name string) {
	key := n.rest("POST", "keys/"+name+"/access-key", "{}")
	n.keyID, n.secret = jsonPath(key, "access_key_id"), jsonPath(key, "secret_access_key")
}

func TestAccessKeyIDWithoutSecretIsRejected(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "write:queues")
		n.mustDo("ListQueues", "")
		if list := jsonPath(n.rest("GET", "keys", ""), "keys"); strings.Contains(list, n.secret) || !strings.Contains(list, n.keyID) {
			t.Errorf("got the keys %s, want the id without the secret", list)
		}

		n.secret = "guessed"
		n.wantError("SignatureDoesNotMatch", "", "ListQueues", "")
		n.listen(false)
		n.wantError("SignatureDoesNotMatch", "", "ListQueues", "")
		n.keyID = "any"
		n.mustDo("ListQueues", "")
		n.listen(true)
		n.wantError("InvalidClientTokenId", "", "ListQueues", "")
		n.keyID = ""
		n.wantError("MissingAuthenticationToken", "access-key", "ListQueues", "")
	})
}

func TestSignatureRejectsTamperedOrStaleRequest(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "admin:queues")
		for _, tamper := range []func(*http.Request){
			func(r *http.Request) { r.Header.Set("X-Amz-Target", "AmazonSQS.DeleteQueue") },
			func(r *http.Request) { r.Body = io.NopCloser(strings.NewReader(`{"QueueUrl": "other"}`)) },
			func(r *http.Request) { r.Host = "127.0.0.1" },
			func(*http.Request) { advance(maxSkew + time.Second) },
			func(r *http.Request) {
				a, _ := authorizationOf(r)
				a.signedHeaders = "host;x-amz-date"
				before, _, _ := strings.Cut(r.Header.Get("Authorization"), "SignedHeaders=")
				r.Header.Set("Authorization", before+"SignedHeaders=host;x-amz-date, Signature="+a.sign(r, []byte(`{"QueueUrl": "q"}`), n.secret))
			},
		} {
			n.tamper = tamper
			n.wantError("SignatureDoesNotMatch", "", "PurgeQueue", `"QueueUrl": "q"`)
		}
	})
}

func TestAccessKeyIsInvalidAfterReplacementRotationOrRevocation(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "read:queues")
		oldID := n.keyID
		oldSecret := n.secret
		n.newAccessKey("shop")
		id := n.keyID
		secret := n.secret
		n.keyID = oldID
		n.secret = oldSecret
		n.wantError("InvalidClientTokenId", "replaced", "ListQueues", "")

		n.rest("POST", "keys/shop/rotate", `{"overlap": 60}`)
		n.newAccessKey("shop")
		n.mustDo("ListQueues", "")
		newID := n.keyID
		newSecret := n.secret
		n.keyID = id
		n.secret = secret
		n.mustDo("ListQueues", "")
		advance(time.Minute)
		n.wantError("InvalidClientTokenId", "rotated", "ListQueues", "")

		n.keyID = newID
		n.secret = newSecret
		n.rest("DELETE", "keys/shop", "")
		n.wantError("InvalidClientTokenId", "revoked", "ListQueues", "")
	})
}

func TestTenantReachesOnlyItsQueues(t *testing.T) {
	withNode(t, func(n *node) {
		n.send("q", "secret", "")
		foreign := n.receive("q", "", "secret")[0]
		n.signAs("shop", "admin:queues:shop-*")
		n.mustDo("CreateQueue", `"QueueName": "shop-mail"`)
		n.want("queues", n.mustDo("ListQueues", ""), "map[QueueUrls:[http://example.com/000000000000/shop-mail]]")

		for _, queue := range []string{"q", "missing"} {
			for _, action := range []string{"GetQueueAttributes", "SetQueueAttributes", "PurgeQueue", "DeleteQueue", "SendMessage", "ReceiveMessage", "DeleteMessage"} {
				n.wantError("AccessDenied", "lacks the grant", action, `"QueueUrl": %q`, queue)
			}
			n.wantError("AccessDenied", "", "GetQueueUrl", `"QueueName": %q`, queue)
			n.wantError("AccessDenied", "", "CreateQueue", `"QueueName": %q`, queue)
			n.wantError("AccessDenied", "", "SetQueueAttributes",
				`"QueueUrl": "shop-mail", "Attributes": {"RedrivePolicy": "{\"deadLetterTargetArn\":\"arn:aws:sqs:r:0:%s\",\"maxReceiveCount\":1}"}`, queue)
		}

		n.wantError("ReceiptHandleIsInvalid", "", "DeleteMessage", "%s", receiptFields("shop-mail", foreign))
	})
}

func TestSenderCanOnlyLookUpItsQueueAndSend(t *testing.T) {
	withNode(t, func(n *node) {
		n.mustDo("CreateQueue", `"QueueName": "other"`)
		n.mustDo("SetQueueAttributes",
			`"QueueUrl": "q", "Attributes": {"RedrivePolicy": "{\"deadLetterTargetArn\":\"arn:aws:sqs:r:0:other\",\"maxReceiveCount\":5}"}`)
		const attributes = `"QueueUrl": "q", "AttributeNames": ["ApproximateNumberOfMessages", "RedrivePolicy"]`

		n.signAs("producer", "send:queues:q")
		n.mustDo("GetQueueUrl", `"QueueName": "q"`)
		n.send("q", "a", "")
		n.mustDo("SendMessageBatch", `"QueueUrl": "q", "Entries": [{"Id": "1", "MessageBody": "b"}]`)

		n.want("queues", n.mustDo("ListQueues", ""), "map[QueueUrls:[http://example.com/000000000000/q]]")
		n.want("attributes", n.mustDo("GetQueueAttributes", attributes), "map[Attributes:map[ApproximateNumberOfMessages:2]]")

		n.wantError("AccessDenied", "", "GetQueueUrl", `"QueueName": "other"`)
		n.wantError("AccessDenied", "", "GetQueueAttributes", `"QueueUrl": "other"`)
		n.wantError("AccessDenied", "", "CreateQueue", `"QueueName": "q"`)
		for _, action := range []string{"ReceiveMessage", "SetQueueAttributes", "PurgeQueue", "DeleteQueue"} {
			n.wantError("AccessDenied", "", action, `"QueueUrl": "q"`)
		}

		n.signAs("worker", "write:queues:q")
		n.want("a reader sees the redrive policy", strings.Contains(jsonPath(n.mustDo("GetQueueAttributes", attributes), "Attributes"), "other"), "true")
		received := n.receive("q", "", "a", "b")
		n.newAccessKey("producer")
		n.wantError("AccessDenied", "", "DeleteMessage", "%s", receiptFields("q", received[0]))
	})
}

func TestWriterCannotChangeQueuesAndItsQuotaApplies(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("worker", "write:queues")
		n.mustDo("CreateQueue", `"QueueName": "q"`)
		n.wantError("AccessDenied", "admin", "CreateQueue", `"QueueName": "new"`)
		n.wantError("AccessDenied", "admin", "PurgeQueue", `"QueueUrl": "q"`)
		n.send("q", "a", "")
		n.want("sender", jsonPath(n.receive("q", "", "a")[0], "Attributes.SenderId"), "key:worker")
		n.rest("PUT", "keys/worker/quota", `{"requests_per_second": 1}`)
		n.mustDo("ListQueues", "")
		n.do("ListQueues", "")
		n.wantError("RequestThrottled", "", "ListQueues", "")
	})
}

func TestSignedHeadersRejectsCaseVariantsOfOneHeader(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "read:queues")
		n.tamper = func(r *http.Request) {
			r.Header.Set("Authorization", strings.Replace(r.Header.Get("Authorization"), "SignedHeaders=", "SignedHeaders=Ab;aB;", 1))
		}
		n.wantError("IncompleteSignature", "", "ListQueues", "")
	})
}

func TestWaitingConsumerGetsNothingAfterItsKeyIsRevoked(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "write:queues")
		time.AfterFunc(1100*time.Millisecond, func() {
			n.rest("DELETE", "keys/shop", "")
			n.rest("POST", "queues/q/tasks", "{}")
		})
		n.wantError("ServiceUnavailable", "revoked", "ReceiveMessage", `"QueueUrl": "q", "WaitTimeSeconds": 20`)
	})
}
