// Package sqs serves task queues over the JSON protocol of Amazon SQS. A message is a task, and a receipt handle is a lease token.
//
// Each action is authorized and audited like the corresponding method of the task queue API.
package sqs

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"io"
	"net/http"
	"net/url"
	"regexp"
	"strings"

	jsonv2 "github.com/go-json-experiment/json"
	"github.com/go-json-experiment/json/jsontext"
	"github.com/spf13/pflag"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/api/pb/options"
	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// Type registers the SQS listener. It requires queues.Type.
var Type = serve.Type{Options: func() serve.Options { return &Flags{} }}

// Flags are a node's settings for the SQS listener.
type Flags struct {
	// Addr is the listen address. If it is empty, the listener is disabled.
	Addr string
}

// AddFlags implements serve.Options.
func (o *Flags) AddFlags(f *pflag.FlagSet) {
	f.StringVar(&o.Addr, "sqs", "", "address for clients of Amazon SQS, such as 127.0.0.1:9324")
}

// Check implements serve.Options.
func (*Flags) Check() error { return nil }

// Listeners implements serve.Options.
func (o *Flags) Listeners() []serve.Listener {
	port := &serve.SignedPort{Area: queues.Type.Area, Signature: signatureOf, Handle: serveHTTP, Reject: reject}
	return []serve.Listener{{Name: "sqs", Addr: o.Addr, Signed: port}}
}

// account is the AWS account in URLs and ARNs. It is fixed, because tenants are separated by queue name, not by account.
const account = "000000000000"

// call is a request in progress.
type call struct {
	local  serve.Local
	engine *queues.Engine
	// base and region are how the client addresses the cluster. They are used for URLs and ARNs in responses.
	base, region string
	// traceHeader is the request's X-Ray trace header, or empty.
	traceHeader string
}

// action decodes the body of a request, executes it and returns the response.
type action func(ctx context.Context, body []byte) (any, error)

// action returns the action with the given name, or nil.
func (c *call) action(name string) action {
	switch name {
	case "CreateQueue":
		return decoding(c.createQueue)
	case "ListQueues":
		return decoding(c.listQueues)
	case "GetQueueUrl":
		return decoding(c.getQueueURL)
	case "GetQueueAttributes":
		return decoding(c.getQueueAttributes)
	case "SetQueueAttributes":
		return decoding(c.setQueueAttributes)
	case "TagQueue":
		return decoding(c.tagQueue)
	case "UntagQueue":
		return decoding(c.untagQueue)
	case "ListQueueTags":
		return decoding(c.listQueueTags)
	case "PurgeQueue":
		return decoding(c.purgeQueue)
	case "DeleteQueue":
		return decoding(c.deleteQueue)
	case "SendMessage":
		return decoding(c.sendMessage)
	case "SendMessageBatch":
		return decodingBatch(c.sendMessageBatch)
	case "ReceiveMessage":
		return decoding(c.receiveMessage)
	case "DeleteMessage":
		return decoding(c.deleteMessage)
	case "DeleteMessageBatch":
		return changeBatch[deleteEntry](c)
	case "ChangeMessageVisibility":
		return decoding(c.changeVisibility)
	case "ChangeMessageVisibilityBatch":
		return changeBatch[visibilityEntry](c)
	case "ListDeadLetterSourceQueues":
		return decoding(c.listDeadLetterSources)
	case "StartMessageMoveTask":
		return decoding(c.startMoveTask)
	case "ListMessageMoveTasks":
		return decoding(c.listMoveTasks)
	case "CancelMessageMoveTask":
		return decoding(c.cancelMoveTask)
	}

	return nil
}

// decoding returns an action that decodes the request for f.
func decoding[Q, R any](f func(context.Context, *Q) (R, error)) action {
	return func(ctx context.Context, body []byte) (any, error) {
		req := new(Q)
		if err := decode(body, req); err != nil {
			return nil, err
		}
		return f(ctx, req)
	}
}

// decode decodes a request or an entry of a batch, and rejects unknown fields.
func decode(text []byte, to any, options ...jsonv2.Options) error {
	err := jsonv2.Unmarshal(text, to, append(options, jsonv2.RejectUnknownMembers(true))...)
	semanticErr, isSemantic := errors.AsType[*jsonv2.SemanticError](err)
	switch {
	case err == nil:
		return nil
	case isSemantic && errors.Is(err, jsonv2.ErrUnknownName):
		return fail(unsupportedOperation, "Holdfast does not support the parameter %.100s", semanticErr.JSONPointer.LastToken())
	case isSemantic:
		return fail(invalidParameter, "the value of %.100q has the wrong type", semanticErr.JSONPointer)
	case jsontext.Value(text).IsValid(jsontext.AllowInvalidUTF8(true)):
		return fail(invalidContents, "a string has invalid UTF-8 or an unpaired surrogate")
	}
	return fail(invalidParameter, "the body is not valid JSON")
}

// empty is the response of actions that return nothing.
type empty struct{}

func serveHTTP(local serve.Local, w http.ResponseWriter, r *http.Request) error {
	name, isJSON := strings.CutPrefix(r.Header.Get("X-Amz-Target"), "AmazonSQS.")
	if !isJSON || r.Method != http.MethodPost {
		return fail(unsupportedOperation, "this port speaks only the JSON protocol of SQS: use an AWS SDK from 2024 or later")
	}

	c := &call{local: local, engine: queues.EngineOf(local), base: "http://" + r.Host, region: regionOf(r), traceHeader: traceHeaderOf(r)}
	if r.TLS != nil || r.Header.Get("X-Forwarded-Proto") == "https" {
		c.base = "https://" + r.Host
	}

	act := c.action(name)
	if act == nil {
		return fail(unsupportedOperation, "Holdfast does not support the action %.100s", name)
	}

	if r.Header.Get(options.HeaderKey) != "" {
		return fail(invalidParameter, "SQS has no Idempotency-Key header: use MessageDeduplicationId or ReceiveRequestAttemptId")
	}

	body, err := io.ReadAll(r.Body)
	if err != nil {
		return err
	}

	if err := serve.CheckCredential(r.Context()); err != nil {
		return err
	}

	result, err := act(r.Context(), body)
	if err == nil {
		write(w, http.StatusOK, result)
	}
	return err
}

func write(w http.ResponseWriter, status int, value any) {
	w.Header().Set("Content-Type", "application/x-amz-json-1.0")
	w.Header().Set("X-Amzn-Requestid", rand.Text())
	w.WriteHeader(status)
	e := json.NewEncoder(w)
	e.SetEscapeHTML(false)
	_ = e.Encode(value) // fails only if the client has disconnected
}

func (c *call) urlOf(queue string) string {
	return c.base + "/" + account + "/" + url.PathEscape(queue)
}

func (c *call) arnOf(queue string) string {
	return "arn:aws:sqs:" + c.region + ":" + account + ":" + queue
}

// queueRef is the part of a request that identifies its queue.
type queueRef struct {
	QueueURL string `json:"QueueUrl"`
}

// queueURLPrefix matches the part of a queue URL before the queue name: through the account id or, if there is none, through the host
// and the segment "queue" that ElasticMQ puts after it.
var queueURLPrefix = regexp.MustCompile(`^(.*?/)??\d{12}/|^\w+://[^/]*/(queue/)?`)

// name returns the name of the queue. The host and the account are ignored, so a URL issued by any node, or by AWS, works.
func (q *queueRef) name() (string, error) {
	if q.QueueURL == "" {
		return "", fail(missingParameter, "the request needs the parameter QueueUrl")
	}

	name, err := url.PathUnescape(strings.TrimPrefix(q.QueueURL, queueURLPrefix.FindString(q.QueueURL)))
	if err != nil || queues.CheckName("queue", name) != nil {
		return "", fail(queueDoesNotExist, "the QueueUrl does not end with the name of a queue")
	}
	return name, nil
}

// callAPI calls a method of the public API on behalf of the client.
func callAPI[R proto.Message](ctx context.Context, c *call, method string, req proto.Message) (R, error) {
	resp, err := c.local.Call(ctx, method, req)
	r, _ := resp.(R)
	return r, err
}

// withQueue runs f with the settings of an existing queue. The client needs the role that the given API method requires for the queue,
// and the request is recorded in the audit log.
func (c *call) withQueue(ctx context.Context, method, queue string, req proto.Message, f func(*state.SQSSettings) error) error {
	return c.local.Observe(ctx, method, queue, req, func() error {
		found, err := c.engine.SQSQueue(ctx, queue)
		switch {
		case err != nil:
			return err
		case !found.Exists || found.Deleting:
			return noQueue(queue)
		}
		return f(found.Settings)
	})
}

// settingsOf returns the settings of a queue, or an error if the queue does not exist.
func (c *call) settingsOf(ctx context.Context, queue string) (settings *state.SQSSettings, err error) {
	err = c.withQueue(ctx, pb.Queues_GetQueue_FullMethodName, queue, &pb.QueueRequest{Queue: queue}, func(s *state.SQSSettings) error {
		settings = s
		return nil
	})
	return settings, err
}
