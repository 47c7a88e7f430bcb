package sqs

import (
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"slices"
	"strings"
	"unicode/utf8"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// Upper limits for request parameters.
const (
	maxVisibility = 12 * 3600 // seconds
	maxWait       = 20        // seconds
	maxNames      = 100
)

// worker is the worker id that task timelines show for all SQS consumers.
const worker = "sqs"

type receiveRequest struct {
	queueRef
	// AttributeNames is the older name of MessageSystemAttributeNames.
	AttributeNames, MessageSystemAttributeNames, MessageAttributeNames []string
	MaxNumberOfMessages, VisibilityTimeout, WaitTimeSeconds            *int
	AttemptID                                                          string `json:"ReceiveRequestAttemptId"`
}

func (q *receiveRequest) systemNames() []string {
	return slices.Concat(q.AttributeNames, q.MessageSystemAttributeNames)
}

// message is a received message.
type message struct {
	MessageID              string `json:"MessageId"`
	ReceiptHandle          string
	Body, MD5OfBody        string
	Attributes             map[string]string    `json:",omitempty"`
	MessageAttributes      map[string]attribute `json:",omitempty"`
	MD5OfMessageAttributes string               `json:",omitempty"`
}

type receiveResult struct {
	Messages []message `json:",omitempty"`
}

func (c *call) receiveMessage(ctx context.Context, req *receiveRequest) (*receiveResult, error) {
	queue, err := req.name()
	if !queues.IsFIFO(queue) { // as in SQS, which lets a client send an attempt id to queues of both kinds
		req.AttemptID = ""
	}

	switch {
	case err != nil:
		return nil, err
	case len(req.systemNames())+len(req.MessageAttributeNames) > maxNames:
		return nil, fail(invalidParameter, "the request names more than %d attributes", maxNames)
	case req.AttemptID != "" && !groupOrDedupID.MatchString(req.AttemptID):
		return nil, fail(invalidParameter, "ReceiveRequestAttemptId may have up to 128 characters of ASCII")
	}

	resp := &receiveResult{}
	err = c.withQueue(ctx, pb.Tasks_Lease_FullMethodName, queue, &pb.LeaseRequest{Queue: queue}, func(s *state.SQSSettings) error {
		tasks, err := c.lease(ctx, queue, req, s)
		for _, t := range tasks {
			resp.Messages = append(resp.Messages, c.messageOf(t, req))
		}
		return err
	})
	return resp, err
}

func (c *call) lease(ctx context.Context, queue string, req *receiveRequest, s *state.SQSSettings) ([]*pb.Task, error) {
	maxMessages, maxErr := inRange("MaxNumberOfMessages", req.MaxNumberOfMessages, 1, maxEntries, 1)
	visibility, visibilityErr := inRange("VisibilityTimeout", req.VisibilityTimeout, 0, maxVisibility, int(s.GetVisibilityTimeout()))
	wait, waitErr := inRange("WaitTimeSeconds", req.WaitTimeSeconds, 0, maxWait, int(s.GetWait()))
	if err := cmp.Or(maxErr, visibilityErr, waitErr); err != nil {
		return nil, err
	}

	lease := &pb.LeaseRequest{
		Queue: queue, WorkerId: worker, Max: new(uint32(maxMessages)), LeaseSeconds: new(float64(max(visibility, 1))), WaitSeconds: float64(wait),
	}

	if req.AttemptID != "" { // the same attempt id with different parameters is treated as a new attempt
		key := hashOf(fmt.Appendln(nil, queue, s.CreatedAt, req.AttemptID, maxMessages, visibility, wait))

		var err error
		if ctx, err = serve.WithProtocolKey(ctx, c.local.Table, key, lease); err != nil {
			return nil, err
		}
	}

	leased, err := c.engine.Receive(ctx, lease)
	if err != nil || visibility > 0 {
		return leased.GetTasks(), err
	}

	// The client asked for a visibility timeout of 0, but a lease lasts at least a second, so release the leases now. If that fails,
	// they expire after that second.
	changes := make([]change, len(leased.Tasks))
	for i, t := range leased.Tasks {
		changes[i] = change{ReceiptHandle: t.LeaseToken, VisibilityTimeout: new(0)}
	}

	ctx, cancel := serve.LongPoll(ctx, 0) // a new deadline, because the long poll may have used up the request's
	defer cancel()
	_, _ = c.apply(ctx, queue, changes)
	return leased.Tasks, nil
}

func (c *call) messageOf(t *pb.Task, req *receiveRequest) message {
	m := message{MessageID: t.MessageId, ReceiptHandle: t.LeaseToken, Body: string(t.Payload), MessageAttributes: make(map[string]attribute)}
	if t.Type != "" && isRequested(queues.TypeAttribute, req.MessageAttributeNames) {
		m.MessageAttributes[queues.TypeAttribute] = attribute{DataType: "String", StringValue: t.Type}
	}

	for name, a := range t.Attributes {
		if !strings.HasPrefix(name, systemPrefix) && isRequested(name, req.MessageAttributeNames) {
			m.MessageAttributes[name] = attributeOf(a)
		}
	}

	if !utf8.Valid(t.Payload) { // a non-SQS producer sent it; the encoding attribute is returned even if it was not requested
		m.Body = base64.StdEncoding.EncodeToString(t.Payload)
		m.MessageAttributes[encodingName] = attribute{DataType: "String", StringValue: "base64"}
	}

	m.MD5OfBody, m.MD5OfMessageAttributes = digestOf([]byte(m.Body)), digestOfAttributes(m.MessageAttributes)
	if names := req.systemNames(); len(names) > 0 {
		m.Attributes = selectAttributes(c.systemAttributes(t), names)
	}
	return m
}

// isRequested reports whether a name matches one of the patterns in MessageAttributeNames.
func isRequested(name string, patterns []string) bool {
	return slices.ContainsFunc(patterns, func(pattern string) bool {
		prefix, isWild := strings.CutSuffix(pattern, ".*")
		return pattern == name || pattern == "All" || pattern == "*" || (isWild && strings.HasPrefix(name, prefix))
	})
}

// systemAttributes returns all system attributes of a message. Attributes that the message lacks have an empty value.
func (c *call) systemAttributes(t *pb.Task) map[string]string {
	all := map[string]string{
		"SentTimestamp":                    fmt.Sprint(t.CreatedAt.AsTime().UnixMilli()),
		"ApproximateFirstReceiveTimestamp": fmt.Sprint(t.FirstReceivedAt.AsTime().UnixMilli()),
		"ApproximateReceiveCount":          fmt.Sprint(t.Attempt),
		"SenderId":                         t.Attributes[senderName].GetValue(),
		"MessageGroupId":                   cmp.Or(t.Group, t.FairnessKey),
		"MessageDeduplicationId":           t.Attributes[dedupName].GetValue(),
		"SequenceNumber":                   ifFIFO(t.Queue, sequenceNumberOf(t.TaskId)),
		"DeadLetterQueueSourceArn":         "",
		traceAttribute:                     t.Attributes[traceName].GetValue(),
	}

	if source := t.Attributes[machine.SourceAttribute]; source != nil {
		all["DeadLetterQueueSourceArn"] = c.arnOf(source.Value)
	}
	return all
}
