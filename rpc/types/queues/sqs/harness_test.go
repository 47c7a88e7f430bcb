package sqs

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/rpc/security/keys"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/limits"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// node is an in-memory cluster with an SQS handler, running in synctest's virtual time.
type node struct {
	*servetest.Cluster
	t       *testing.T
	handler http.Handler
	// Requests are signed if keyID is set. tamper, if set, modifies each request after signing.
	keyID, secret string
	tamper        func(*http.Request)
}

// withNode runs test on a node that has the queue "q" and accepts unsigned requests.
func withNode(t *testing.T, test func(n *node)) {
	synctest.Test(t, func(t *testing.T) {
		n := &node{Cluster: servetest.New(t, nil, limits.Type, queues.Type, keys.Type(keys.Options{})), t: t}
		defer n.Close()
		n.listen(false)
		n.mustDo("CreateQueue", `"QueueName": "q"`)
		test(n)
	})
}

func (n *node) listen(needsCredential bool) {
	n.handler = n.Server.SignedHandler(new(Flags).Listeners()[0].Signed, needsCredential)
}

type object = map[string]any

// do sends an SQS action. members is a format string for the JSON body without its outer braces. It returns the decoded response
// and the error code, which is empty on success.
func (n *node) do(action, members string, args ...any) (resp object, code string) {
	n.t.Helper()
	body := "{" + fmt.Sprintf(members, args...) + "}"
	r := httptest.NewRequestWithContext(n.t.Context(), http.MethodPost, "/", strings.NewReader(body))

	r.Header.Set("X-Amz-Target", "AmazonSQS."+action)
	if n.keyID != "" {
		r.Header.Set("X-Amz-Date", time.Now().UTC().Format(dateLayout))
		a := authorization{day: r.Header.Get("X-Amz-Date")[:8], region: "eu-west-1", service: "sqs", signedHeaders: "host;x-amz-date;x-amz-target"}
		r.Header.Set("Authorization", fmt.Sprintf("%s Credential=%s/%s/eu-west-1/sqs/aws4_request, SignedHeaders=%s, Signature=%s",
			algorithm, n.keyID, a.day, a.signedHeaders, a.sign(r, []byte(body), n.secret)))
	}

	if n.tamper != nil {
		n.tamper(r)
	}

	w := httptest.NewRecorder()
	n.handler.ServeHTTP(w, r)
	if err := json.Unmarshal(w.Body.Bytes(), &resp); err != nil {
		n.t.Fatalf("%s: got status %d and %q", action, w.Code, w.Body)
	}

	code, _, _ = strings.Cut(strings.TrimPrefix(w.Header().Get("X-Amzn-Query-Error"), legacyPrefix), ";")
	if (code == "") != (w.Code == http.StatusOK) || (code == "") != (resp["__type"] == nil) {
		n.t.Fatalf("%s: got status %d, the code %q and %v", action, w.Code, code, resp)
	}
	return resp, code
}

// mustDo sends an SQS action and fails the test if it returns an error.
func (n *node) mustDo(action, members string, args ...any) object {
	n.t.Helper()
	resp, code := n.do(action, members, args...)
	if code != "" {
		n.t.Fatalf("%s: got %v", action, resp)
	}
	return resp
}

// wantError sends an SQS action and checks that it fails with code and a message containing text.
func (n *node) wantError(code, text, action, members string, args ...any) {
	n.t.Helper()
	if resp, got := n.do(action, members, args...); got != code || !strings.Contains(jsonPath(resp, "message"), text) {
		n.t.Errorf("%s %.200s: got %q and %.300v, want %s with %q", action, members, got, resp, code, text)
	}
}

// rest sends a REST request to a path under /api/v1, and fails the test unless the status is 200.
func (n *node) rest(method, path, body string) object {
	n.t.Helper()
	status, resp := n.REST(method, "/api/v1/"+path, body)
	if status != http.StatusOK {
		n.t.Fatalf("%s %s: got status %d: %v", method, path, status, resp)
	}
	return resp
}

// jsonPath returns the printed form of the value at a dotted path such as Messages.0.Body.
func jsonPath(value any, path string) string {
	for step := range strings.SplitSeq(path, ".") {
		list, _ := value.([]any)
		members, _ := value.(object)
		if i, err := strconv.Atoi(step); err == nil && i < len(list) {
			value = list[i]
		} else {
			value = members[step]
		}
	}
	return fmt.Sprint(value)
}

func (n *node) want(what string, got, want any) {
	n.t.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		n.t.Errorf("%s: got %v, want %v", what, got, want)
	}
}

// send calls SendMessage. extraFields is appended to the JSON body and must be empty or start with a comma.
func (n *node) send(queue, body, extraFields string) object {
	n.t.Helper()
	return n.mustDo("SendMessage", `"QueueUrl": %q, "MessageBody": %q%s`, queue, body, extraFields)
}

// receive calls ReceiveMessage, checks that the message bodies equal want, and returns the messages. extraFields is appended to
// the JSON body.
func (n *node) receive(queue, extraFields string, want ...string) []any {
	n.t.Helper()
	messages, _ := n.mustDo("ReceiveMessage", `"QueueUrl": %q, "MaxNumberOfMessages": 10, "AttributeNames": ["All"]%s`, queue, extraFields)["Messages"].([]any)
	var got []string
	for _, m := range messages {
		got = append(got, jsonPath(m, "Body"))
	}

	if fmt.Sprint(got) != fmt.Sprint(want) {
		n.t.Fatalf("received %q from %s, want %q", got, queue, want)
	}
	return messages
}

// receiptFields returns the QueueUrl and ReceiptHandle JSON fields for a received message.
func receiptFields(queue string, message any) string {
	return fmt.Sprintf(`"QueueUrl": %q, "ReceiptHandle": %q`, queue, jsonPath(message, "ReceiptHandle"))
}

// advance moves virtual time forward by d and waits until the node is idle.
func advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}
