package sqs

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"net/http"
	"regexp"
	"slices"
	"unicode/utf8"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

const (
	maxDelay      = 900 // seconds
	maxBatchBytes = 1 << 20
	maxTraceBytes = 1024
)

// groupOrDedupID matches valid values of MessageGroupId and MessageDeduplicationId.
var groupOrDedupID = regexp.MustCompile(`^[!-~]{1,128}$`)

// newMessage is a message to send.
type newMessage struct {
	MessageBody             string
	DelaySeconds            *int
	MessageAttributes       map[string]attribute
	MessageSystemAttributes map[string]attribute
	GroupID                 *string `json:"MessageGroupId"`
	DedupID                 *string `json:"MessageDeduplicationId"`
}

// groupID returns the MessageGroupId, or "" if the message has none.
func (m *newMessage) groupID() string { return *cmp.Or(m.GroupID, new("")) }

// traceHeaderOf returns the X-Ray trace header of a request. It returns "" for one that cannot be stored, because tracing, or a proxy
// that adds the header, must not make a send fail.
func traceHeaderOf(r *http.Request) string {
	header := r.Header.Get("X-Amzn-Trace-Id")
	if len(header) > maxTraceBytes || !utf8.ValidString(header) || hasControlCharacter(header) {
		return ""
	}
	return header
}

// size returns the number of bytes that count toward MaximumMessageSize.
func (m *newMessage) size() int {
	size := len(m.MessageBody)
	for name, a := range m.MessageAttributes {
		size += len(name) + len(a.DataType) + len(a.StringValue) + len(a.BinaryValue)
	}
	return size
}

func (m *newMessage) check(queue string, s *state.SQSSettings) error {
	isFIFO := queues.IsFIFO(queue)
	switch {
	case m.MessageBody == "":
		return fail(missingParameter, "the message needs a MessageBody")
	case m.size() > int(s.GetMaxMessageBytes()):
		return fail(invalidParameter, "the message has %d bytes, the MaximumMessageSize of the queue is %d", m.size(), s.GetMaxMessageBytes())
	case len(m.MessageAttributes) > maxAttributes:
		return fail(invalidParameter, "the message has %d attributes, the maximum is %d", len(m.MessageAttributes), maxAttributes)
	case m.GroupID != nil && !groupOrDedupID.MatchString(*m.GroupID):
		return fail(invalidParameter, "MessageGroupId must have 1 to 128 letters, digits and punctuation marks of ASCII")
	case m.DedupID != nil && !groupOrDedupID.MatchString(*m.DedupID):
		return fail(invalidParameter, "MessageDeduplicationId must have 1 to 128 letters, digits and punctuation marks of ASCII")
	case !isFIFO && m.DedupID != nil:
		return fail(invalidParameter, "MessageDeduplicationId is only for FIFO queues")
	case isFIFO && *cmp.Or(m.DelaySeconds, new(0)) != 0:
		return fail(invalidParameter, "a message for a FIFO queue cannot have DelaySeconds: set it for the queue")
	case hasControlCharacter(m.MessageBody):
		return fail(invalidContents, "MessageBody has a control character: send it in base64")
	}
	return nil
}

// checkFIFOIDs returns an error if a message for a FIFO queue lacks an id that the queue requires. As in SQS, this fails a whole batch.
func checkFIFOIDs(messages []*newMessage, s *state.SQSSettings, inBatch bool) error {
	for _, m := range messages {
		switch {
		case m.GroupID == nil && inBatch:
			return fail(invalidParameter, "each message for a FIFO queue needs a MessageGroupId")
		case m.GroupID == nil:
			return fail(missingParameter, "a message for a FIFO queue needs a MessageGroupId")
		case m.DedupID == nil && !s.GetDeduplicateByContent():
			return fail(invalidParameter, "the message needs a MessageDeduplicationId, or the queue ContentBasedDeduplication")
		}
	}
	return nil
}

// attributes returns the attributes for the task of a message.
func (m *newMessage) attributes() (map[string]*pb.Attribute, error) {
	stored := make(map[string]*pb.Attribute)
	for _, name := range slices.Sorted(maps.Keys(m.MessageAttributes)) {
		a := m.MessageAttributes[name]
		if err := a.check(name); err != nil {
			return nil, err
		}
		stored[name] = a.stored()
	}

	delete(stored, queues.TypeAttribute)
	return stored, nil
}

// envelope returns the system attributes of a message, and its deduplication id within the queue. traceHeader applies unless it is
// empty or the message has its own.
func (m *newMessage) envelope(queue, sender, traceHeader string, s *state.SQSSettings) (queues.Envelope, error) {
	e := queues.Envelope{System: map[string]string{senderName: sender}}
	if traceHeader != "" {
		e.System[traceName] = traceHeader
	}

	for name, a := range m.MessageSystemAttributes {
		if name != traceAttribute || a.DataType != "String" || a.StringValue == "" || len(a.StringValue) > maxTraceBytes {
			return e, fail(invalidParameter, "the only system attribute to send is %s, a String of 1 to %d bytes", traceAttribute, maxTraceBytes)
		}
		if err := a.check(name); err != nil {
			return e, err
		}
		e.System[traceName] = a.StringValue
	}

	if !queues.IsFIFO(queue) {
		return e, nil
	}

	if m.DedupID != nil {
		e.DedupID = *m.DedupID
	} else {
		e.DedupID = hashOf([]byte(m.MessageBody))
	}

	e.System[dedupName] = e.DedupID
	if s.GetDeduplicateInGroup() {
		e.DedupID = m.groupID() + " " + e.DedupID // unambiguous, because neither id can contain a space
	}
	return e, nil
}

// task returns the task for a message.
func (m *newMessage) task(queue string, s *state.SQSSettings) (*pb.NewTask, error) {
	delay, delayErr := inRange("DelaySeconds", m.DelaySeconds, 0, maxDelay, int(s.GetDelay()))
	attributes, err := m.attributes()
	if err = cmp.Or(m.check(queue, s), delayErr, err); err != nil {
		return nil, err
	}

	t := &pb.NewTask{
		Type: m.MessageAttributes[queues.TypeAttribute].StringValue, Payload: []byte(m.MessageBody), Attributes: attributes,
		Delay: float64(delay), ExpiresIn: new(float64(s.GetRetention())),
	}

	if queues.IsFIFO(queue) {
		t.Group = m.groupID()
		t.Delay = float64(s.GetDelay())
	} else {
		t.FairnessKey = m.groupID()
	}

	if t.Delay >= *t.ExpiresIn {
		return nil, fail(invalidParameter, "the message would expire before it is visible: DelaySeconds must be below MessageRetentionPeriod")
	}
	return t, nil
}

// sendResult is the result of sending one message.
type sendResult struct {
	entry
	MessageID                    string `json:"MessageId"`
	MD5OfMessageBody             string
	MD5OfMessageAttributes       string `json:",omitempty"`
	MD5OfMessageSystemAttributes string `json:",omitempty"`
	SequenceNumber               string `json:",omitempty"`
}

// send enqueues messages in order. It returns a result and an error per message, or a single error if the whole call failed.
func (c *call) send(ctx context.Context, to *queueRef, messages []*newMessage, inBatch bool) (results []sendResult, errs []error, _ error) {
	queue, err := to.name()
	if err != nil {
		return nil, nil, err
	}

	results = make([]sendResult, len(messages))
	errs = make([]error, len(messages))
	request := &pb.EnqueueBatchRequest{Queue: queue}
	err = c.withQueue(ctx, pb.Tasks_EnqueueBatch_FullMethodName, queue, request, func(s *state.SQSSettings) error {
		if queues.IsFIFO(queue) {
			if err := checkFIFOIDs(messages, s, inBatch); err != nil {
				return err
			}
		}

		var envelopes []queues.Envelope
		var valid []int
		for i, m := range messages {
			t, taskErr := m.task(queue, s)
			envelope, envelopeErr := m.envelope(queue, access.From(ctx).Name, c.traceHeader, s)
			if errs[i] = cmp.Or(taskErr, envelopeErr); errs[i] == nil {
				request.Tasks, envelopes, valid = append(request.Tasks, t), append(envelopes, envelope), append(valid, i)
			}
		}

		response, err := c.engine.Send(ctx, request, envelopes)
		for n, r := range response.GetResults() {
			i := valid[n]
			results[i], errs[i] = sentOf(queue, messages[i], r)
		}
		return err
	})

	return results, errs, err
}

func sentOf(queue string, m *newMessage, r *pb.EnqueueResult) (sendResult, error) {
	if r.Reason == serve.NotFound.Reason {
		return sendResult{}, noQueue(queue)
	}
	if r.TaskId == "" {
		return sendResult{}, &failure{codeOfReason(r.Reason), errors.New(r.Error)}
	}

	return sendResult{
		MessageID: r.TaskId, SequenceNumber: ifFIFO(queue, sequenceNumberOf(r.TaskId)), MD5OfMessageBody: digestOf([]byte(m.MessageBody)),
		MD5OfMessageAttributes: digestOfAttributes(m.MessageAttributes), MD5OfMessageSystemAttributes: digestOfAttributes(m.MessageSystemAttributes),
	}, nil
}

type sendRequest struct {
	queueRef
	newMessage
}

func (c *call) sendMessage(ctx context.Context, req *sendRequest) (*sendResult, error) {
	results, errs, err := c.send(ctx, &req.queueRef, []*newMessage{&req.newMessage}, false)
	if err != nil {
		return nil, err
	}
	return &results[0], errs[0]
}

type sendEntry struct {
	entry
	newMessage
}

func (c *call) sendMessageBatch(ctx context.Context, to *queueRef, entries []sendEntry) (*batchResult[sendResult], error) {
	messages := make([]*newMessage, len(entries))
	size := 0
	for i := range entries {
		messages[i] = &entries[i].newMessage
		size += messages[i].size()
	}

	if size > maxBatchBytes {
		return nil, fail(batchTooLong, "the messages of the batch have %d bytes, the maximum is %d", size, maxBatchBytes)
	}

	results, errs, err := c.send(ctx, to, messages, true)
	if err != nil {
		return nil, err
	}

	return batchResultOf(entries, errs, func(i int) sendResult {
		results[i].entry = entries[i].entry
		return results[i]
	}), nil
}
