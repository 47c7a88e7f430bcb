package queues

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// This file provides what package sqs needs beyond the public API. Its exported methods rely on the caller to authorize the request.

// IsFIFO reports whether a queue is a FIFO queue by the SQS naming convention.
func IsFIFO(queue string) bool { return queues.IsFIFO(queue) }

// CheckSQSLevel returns an error until all nodes have reached the feature level that the SQS protocol requires.
func (e *Engine) CheckSQSLevel() error { return e.requireFairnessLevel("the SQS protocol") }

// SQSQueue returns a queue's SQS settings and whether the queue exists.
func (e *Engine) SQSQueue(ctx context.Context, queue string) (*state.SQSQueue, error) {
	if err := e.CheckSQSLevel(); err != nil {
		return nil, err
	}
	resp := &state.SQSQueue{}
	return resp, e.Do(ctx, routing.Slot(queue), queues.OpGetSQSQueue, &state.QueueRef{Queue: queue}, resp)
}

// Envelope holds the fields that only SQS messages have.
type Envelope struct {
	// DedupID is the message's deduplication id, or empty if it has none.
	DedupID string
	// System has the system attributes, under their reserved names.
	System map[string]string
}

func (v Envelope) addTo(t *state.NewTask) {
	t.Sqs = true
	t.DedupId = v.DedupID
	for name, value := range v.System {
		t.Attributes = append(t.Attributes, &state.Attribute{Name: name, Type: "String", Value: value})
	}
	slices.SortFunc(t.Attributes, func(a, b *state.Attribute) int { return strings.Compare(a.Name, b.Name) })
}

// Send enqueues a batch of SQS messages in an existing queue. envelopes has one element for each task in req. In the results, the
// task ids have the form of message ids.
func (e *Engine) Send(ctx context.Context, req *pb.EnqueueBatchRequest, envelopes []Envelope) (*pb.EnqueueBatchResponse, error) {
	b, err := e.newBatch(access.From(ctx), req, maxBatch)
	if err != nil {
		return nil, err
	}

	valid := b.tasks
	for i, r := range b.response.Results {
		if r.Reason == "" {
			envelopes[i].addTo(valid[0])
			valid = valid[1:]
		}
	}
	return e.sendBatch(ctx, serve.NonIdempotentCaller(e.node), b)
}

// Receive leases tasks for an SQS consumer. Unlike with Lease, a task whose lease expires is visible again immediately, and is
// subject to the queue's redrive policy.
func (e *Engine) Receive(ctx context.Context, req *pb.LeaseRequest) (*pb.LeaseResponse, error) {
	params, err := parseLeaseRequest(req)
	if err != nil {
		return nil, err
	}
	params.sqs = true
	return e.leaseAs(ctx, serve.CallerOf(ctx, e.node), params)
}

// moveWait is how long a receive waits for the shard of the dead-letter queue.
const moveWait = 250 * time.Millisecond

// completeMoves delivers the dead letters that a lease command has offered, and the replies, so that a client finds them in the
// dead-letter queue once its receive returns. If that fails or exceeds moveWait, the leader jobs deliver them.
func (e *Engine) completeMoves(ctx context.Context, queue, deadLetterQueue string) error {
	ctx, cancel := context.WithTimeout(ctx, moveWait)
	defer cancel()

	deliver := func(from, to uint16) error {
		delivery := &state.Delivery{}
		err := e.Do(ctx, from, outbox.OpRead, &state.Cursor{Source: uint32(from), Target: uint32(to)}, delivery)
		if err != nil || len(delivery.Messages) == 0 {
			return err
		}
		return e.Do(ctx, to, outbox.OpDeliver, delivery, &state.Cursor{})
	}

	source := routing.Slot(queue)
	target := routing.Slot(deadLetterQueue)
	if err := deliver(source, target); err != nil {
		return err
	}
	return deliver(target, source)
}

// CheckMessagesLevel returns an error until all nodes have reached fsm.MessagesLevel. what names the feature for the error.
func (e *Engine) CheckMessagesLevel(what string) error {
	if !serve.AllHaveLevel(e.node, fsm.MessagesLevel) {
		return fmt.Errorf("%w: %s", fsm.ErrTooNew, what)
	}
	return nil
}

// DeadLetterSources lists the queues whose redrive policy names the given queue. It returns only the names that match one of the
// patterns in within, or all names if within is empty.
func (e *Engine) DeadLetterSources(ctx context.Context, queue string, within []string, page *pb.ListQueuesRequest) (*pb.ListQueuesResponse, error) {
	if err := e.CheckMessagesLevel("listing the sources of a dead-letter queue"); err != nil {
		return nil, err
	}
	return e.findQueues(ctx, page, &state.ListQueues{DeadLetterQueue: queue, Within: within})
}

// StartMoveTask starts a move task, which may send to the queues for which the client has the role send. It returns an fsm.NotFound
// error if the queue does not exist, and an fsm.Conflict error if it has a running move task.
func (e *Engine) StartMoveTask(ctx context.Context, command *state.StartMoveTask) (*state.MoveTask, error) {
	command.By = actor(ctx)
	command.Within = within(access.From(ctx), serve.Send)

	started := &state.MoveTask{}
	return started, e.Do(ctx, routing.Slot(command.Queue), queues.OpStartMoveTask, command, started)
}

// messageIDOf returns the SQS message id of a task, or "" if no SQS client has sent or received it.
func messageIDOf(t *state.Task) string {
	if !t.FromSqs && t.FirstReceivedAt == 0 {
		return ""
	}
	return pb.ID(queues.MessageTask(t)).MessageID(t.MessageTime)
}

// sqsSettings validates and converts a queue's SQS settings. It returns nil if s is nil.
func (c *checker) sqsSettings(queue string, s *pb.SQSSettings) *state.SQSSettings {
	if s == nil {
		return nil
	}

	between := func(what string, value *uint32, lo, hi float64) *uint32 {
		if value != nil {
			c.Between("sqs."+what, float64(*value), lo, hi)
		}
		return value
	}

	target := c.name("sqs.dead_letter_queue", s.GetDeadLetterQueue())
	switch {
	case (s.GetDeduplicateByContent() || s.GetDeduplicateInGroup()) && !IsFIFO(queue):
		c.Failf("only queues whose name ends with .fifo deduplicate messages")
	case s.GetThroughputPerGroup() && !IsFIFO(queue):
		c.Failf("sqs.throughput_per_group is only for queues whose name ends with .fifo")
	case target != "" && s.GetMaxReceives() == 0:
		c.Failf("sqs.dead_letter_queue needs sqs.max_receives")
	case target == queue:
		c.Failf("a queue cannot be its own dead-letter queue")
	case target != "" && IsFIFO(target) != IsFIFO(queue):
		c.Failf("a queue and its dead-letter queue must both be FIFO queues, or neither")
	}

	return &state.SQSSettings{
		VisibilityTimeout:    between("visibility_timeout", s.VisibilityTimeout, 0, day/2),
		Delay:                between("delay", s.Delay, 0, 900),
		Retention:            between("retention", s.Retention, 60, 14*day),
		MaxMessageBytes:      between("max_message_bytes", s.MaxMessageBytes, 1024, maxPayload),
		Wait:                 between("wait", s.Wait, 0, 20),
		MaxReceives:          between("max_receives", s.MaxReceives, 0, 1000),
		DeduplicateByContent: s.DeduplicateByContent,
		DeduplicateInGroup:   s.DeduplicateInGroup,
		DeadLetterQueue:      s.DeadLetterQueue,
		Encrypted:            s.Encrypted,
		ThroughputPerGroup:   s.ThroughputPerGroup,
		KeyReusePeriod:       between("key_reuse_period", s.KeyReusePeriod, 60, day),
		AllowAllRedrives:     s.AllowAllRedrives,
	}
}

// checkDeadLetterQueue returns an error unless the queue exists and the client may write to it. The check happens at configuration
// time, because the cluster later writes to the queue without the client's credentials.
func (e *Engine) checkDeadLetterQueue(ctx context.Context, queue string) error {
	if err := tenant.From(ctx, access.Write, access.Queues).Allow(queue); err != nil {
		return err
	}

	found, err := e.SQSQueue(ctx, queue)
	if err == nil && (!found.Exists || found.Deleting) {
		return serve.Invalidf("the dead-letter queue %q does not exist: create it first", queue)
	}
	return err
}

// SQSSettingsOf converts stored SQS settings to their API form. It returns nil for nil.
func SQSSettingsOf(s *state.SQSSettings) *pb.SQSSettings {
	if s == nil {
		return nil
	}

	return &pb.SQSSettings{
		VisibilityTimeout: s.VisibilityTimeout, Delay: s.Delay, Retention: s.Retention, MaxMessageBytes: s.MaxMessageBytes, Wait: s.Wait,
		DeduplicateByContent: s.DeduplicateByContent, DeduplicateInGroup: s.DeduplicateInGroup,
		MaxReceives: s.MaxReceives, DeadLetterQueue: s.DeadLetterQueue,
		Encrypted: s.Encrypted, ThroughputPerGroup: s.ThroughputPerGroup, KeyReusePeriod: s.KeyReusePeriod, AllowAllRedrives: s.AllowAllRedrives,
	}
}
