package sqs

import (
	"io"
	"net/http"
	"strings"
	"testing"
	"time"
)

// signAs makes the port need a credential, and signs with the access key of a new API key.
func (n *node) signAs(name, grant string) {
	n.rest("POST", "keys", `{"name": "`+name+`", "grants": ["`+grant+`"]}`)
	n.newAccessKey(name)
	n.listen(true)
}

func (n *node) newAccessKey(name string) {
	key := n.rest("POST", "keys/"+name+"/access-key", "{}")
	n.keyID, n.secret = at(key, "access_key_id"), at(key, "secret_access_key")
}

func TestTheIdAloneIsWorthNothing(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "write:queues")
		n.ok("ListQueues", "")
		if list := at(n.rest("GET", "keys", ""), "keys"); strings.Contains(list, n.secret) || !strings.Contains(list, n.keyID) {
			t.Errorf("got the keys %s, want the id without the secret", list)
		}

		n.secret = "guessed"
		n.rejected("SignatureDoesNotMatch", "", "ListQueues", "")
		n.listen(false)
		n.rejected("SignatureDoesNotMatch", "", "ListQueues", "")
		n.keyID = "any"
		n.ok("ListQueues", "")
		n.listen(true)
		n.rejected("InvalidClientTokenId", "", "ListQueues", "")
		n.keyID = ""
		n.rejected("MissingAuthenticationToken", "access-key", "ListQueues", "")
	})
}

func TestASignatureCoversAllThatDecidesWhatARequestDoes(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "admin:queues")
		for _, tamper := range []func(*http.Request){
			func(r *http.Request) { r.Header.Set("X-Amz-Target", "AmazonSQS.DeleteQueue") },
			func(r *http.Request) { r.Body = io.NopCloser(strings.NewReader(`{"QueueUrl": "other"}`)) },
			func(r *http.Request) { r.Host = "127.0.0.1" },
			func(*http.Request) { pass(maxSkew + time.Second) },
			func(r *http.Request) {
				a, _ := authorizationOf(r)
				a.signedHeaders = "host;x-amz-date"
				before, _, _ := strings.Cut(r.Header.Get("Authorization"), "SignedHeaders=")
				r.Header.Set("Authorization", before+"SignedHeaders=host;x-amz-date, Signature="+a.sign(r, []byte(`{"QueueUrl": "q"}`), n.secret))
			},
		} {
			n.tamper = tamper
			n.rejected("SignatureDoesNotMatch", "", "PurgeQueue", `"QueueUrl": "q"`)
		}
	})
}

func TestAnAccessKeyEndsWithItsSecretOrItsReplacement(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "read:queues")
		oldID := n.keyID
		oldSecret := n.secret
		n.newAccessKey("shop")
		id := n.keyID
		secret := n.secret
		n.keyID = oldID
		n.secret = oldSecret
		n.rejected("InvalidClientTokenId", "replaced", "ListQueues", "")

		n.rest("POST", "keys/shop/rotate", `{"overlap": 60}`)
		n.newAccessKey("shop")
		n.ok("ListQueues", "")
		newID := n.keyID
		newSecret := n.secret
		n.keyID = id
		n.secret = secret
		n.ok("ListQueues", "")
		pass(time.Minute)
		n.rejected("InvalidClientTokenId", "rotated", "ListQueues", "")

		n.keyID = newID
		n.secret = newSecret
		n.rest("DELETE", "keys/shop", "")
		n.rejected("InvalidClientTokenId", "revoked", "ListQueues", "")
	})
}

func TestATenantReachesOnlyItsQueues(t *testing.T) {
	withNode(t, func(n *node) {
		n.send("q", "secret", "")
		foreign := n.receive("q", "", "secret")[0]
		n.signAs("shop", "admin:queues:shop-*")
		n.ok("CreateQueue", `"QueueName": "shop-mail"`)
		n.want("queues", n.ok("ListQueues", ""), "map[QueueUrls:[http://example.com/000000000000/shop-mail]]")

		for _, queue := range []string{"q", "missing"} {
			for _, action := range []string{"GetQueueAttributes", "SetQueueAttributes", "PurgeQueue", "DeleteQueue", "SendMessage", "ReceiveMessage", "DeleteMessage"} {
				n.rejected("AccessDenied", "lacks the grant", action, `"QueueUrl": %q`, queue)
			}
			n.rejected("AccessDenied", "", "GetQueueUrl", `"QueueName": %q`, queue)
			n.rejected("AccessDenied", "", "CreateQueue", `"QueueName": %q`, queue)
			n.rejected("AccessDenied", "", "SetQueueAttributes",
				`"QueueUrl": "shop-mail", "Attributes": {"RedrivePolicy": "{\"deadLetterTargetArn\":\"arn:aws:sqs:r:0:%s\",\"maxReceiveCount\":1}"}`, queue)
		}

		n.rejected("ReceiptHandleIsInvalid", "", "DeleteMessage", "%s", handle("shop-mail", foreign))
	})
}

func TestAWriterCannotChangeQueuesAndItsQuotaApplies(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("worker", "write:queues")
		n.ok("CreateQueue", `"QueueName": "q"`)
		n.rejected("AccessDenied", "admin", "CreateQueue", `"QueueName": "new"`)
		n.rejected("AccessDenied", "admin", "PurgeQueue", `"QueueUrl": "q"`)
		n.send("q", "a", "")
		n.want("sender", at(n.receive("q", "", "a")[0], "Attributes.SenderId"), "key:worker")
		n.rest("PUT", "keys/worker/quota", `{"requests_per_second": 1}`)
		n.ok("ListQueues", "")
		n.do("ListQueues", "")
		n.rejected("RequestThrottled", "", "ListQueues", "")
	})
}

func TestAHeaderCannotBeSignedInSeveralSpellings(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "read:queues")
		n.tamper = func(r *http.Request) {
			r.Header.Set("Authorization", strings.Replace(r.Header.Get("Authorization"), "SignedHeaders=", "SignedHeaders=Ab;aB;", 1))
		}
		n.rejected("IncompleteSignature", "", "ListQueues", "")
	})
}

func TestAWaitingConsumerGetsNothingAfterItsKeyIsRevoked(t *testing.T) {
	withNode(t, func(n *node) {
		n.signAs("shop", "write:queues")
		time.AfterFunc(1100*time.Millisecond, func() {
			n.rest("DELETE", "keys/shop", "")
			n.rest("POST", "queues/q/tasks", "{}")
		})
		n.rejected("ServiceUnavailable", "revoked", "ReceiveMessage", `"QueueUrl": "q", "WaitTimeSeconds": 20`)
	})
}
