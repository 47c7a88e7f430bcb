package sqs

import (
	"context"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

// change is an update to a received message. If VisibilityTimeout is nil, it deletes the message. Otherwise it sets the visibility
// timeout.
type change struct {
	ReceiptHandle     string
	VisibilityTimeout *int
}

func (q *change) command() (*state.SQSChanges_Change, error) {
	seconds, err := inRange("VisibilityTimeout", q.VisibilityTimeout, 0, maxVisibility, 0)
	command := &state.SQSChanges_Change{Token: queues.ParseToken(q.ReceiptHandle)}
	switch {
	case q.ReceiptHandle == "":
		return nil, fail(missingParameter, "the request needs the parameter ReceiptHandle")
	case command.Token == nil:
		return nil, fail(invalidHandle, `The input receipt handle "%.200s" is not a valid receipt handle.`, q.ReceiptHandle)
	case q.VisibilityTimeout != nil:
		command.VisibilityMs = new(int64(seconds) * 1000)
	}
	return command, err
}

// apply executes changes in one command. It returns one error (or nil) per change, or a single error if the whole command failed.
func (c *call) apply(ctx context.Context, queue string, changes []change) ([]error, error) {
	command := &state.SQSChanges{Queue: queue}
	errs := make([]error, len(changes))
	var valid []int
	for i := range changes {
		one, err := changes[i].command()
		if errs[i] = err; err == nil {
			command.Changes, valid = append(command.Changes, one), append(valid, i)
		}
	}

	if len(valid) == 0 {
		return errs, nil
	}

	resp := &state.SQSOutcomes{}
	if err := c.engine.Do(ctx, routing.Slot(queue), machine.OpSQSChange, command, resp); err != nil {
		return nil, err
	}

	for n, outcome := range resp.Outcomes {
		errs[valid[n]] = errorOf(outcome, queue, changes[valid[n]].ReceiptHandle)
	}
	return errs, nil
}

// errorOf returns the error for the outcome of a change, or nil.
func errorOf(outcome state.SQSOutcomes_Outcome, queue, handle string) error {
	// SQS has no codes for a deleted message and an expired handle, so clients recognize them by the text of the error.
	const badHandle = "Value %s for parameter ReceiptHandle is invalid. Reason: %s."

	switch outcome {
	case state.SQSOutcomes_DELETED:
		return fail(invalidParameter, badHandle, handle, "Message does not exist or is not available for visibility timeout change")
	case state.SQSOutcomes_HANDLE_EXPIRED:
		return fail(invalidParameter, badHandle, handle, "The receipt handle has expired")
	case state.SQSOutcomes_OUTDATED:
		return fail(invalidHandle, "the ReceiptHandle is not valid for a message of this queue")
	case state.SQSOutcomes_NOT_IN_FLIGHT:
		return fail(notInFlight, "the message is not in flight: it was deleted, or its visibility timeout has expired")
	case state.SQSOutcomes_TOO_LONG:
		return fail(invalidParameter, "the message cannot stay in flight for that long: VisibilityTimeout reaches beyond its timeout")
	case state.SQSOutcomes_ENDED:
		return fail(invalidHandle, "the message has become a dead letter or was cancelled")
	case state.SQSOutcomes_NO_QUEUE:
		return fail(queueDoesNotExist, "the queue %q does not exist", queue)
	}
	return nil
}

// authorizeAndApply authorizes and audits the request, and then calls apply. The command itself checks whether the queue exists.
func (c *call) authorizeAndApply(ctx context.Context, to *queueRef, changes ...change) (errs []error, err error) {
	queue, err := to.name()
	if err != nil {
		return nil, err
	}

	err = c.local.Observe(ctx, pb.Tasks_Complete_FullMethodName, queue, &pb.CompleteRequest{Queue: queue}, func() error {
		if err := c.engine.CheckSQSLevel(); err != nil {
			return err
		}
		errs, err = c.apply(ctx, queue, changes)
		return err
	})
	if i := slices.IndexFunc(errs, func(err error) bool { return err != nil && codeOf(err) == queueDoesNotExist }); i >= 0 {
		return nil, errs[i]
	}

	return errs, err
}

func (c *call) applyOne(ctx context.Context, to *queueRef, one change) (empty, error) {
	errs, err := c.authorizeAndApply(ctx, to, one)
	if err != nil {
		return empty{}, err
	}
	return empty{}, errs[0]
}

type deleteRequest struct {
	queueRef
	ReceiptHandle string
}

func (c *call) deleteMessage(ctx context.Context, req *deleteRequest) (empty, error) {
	return c.applyOne(ctx, &req.queueRef, change{ReceiptHandle: req.ReceiptHandle})
}

type visibilityRequest struct {
	queueRef
	ReceiptHandle string
	// VisibilityTimeout is not a pointer, because SDKs for Go omit the field when it is 0.
	VisibilityTimeout int
}

func (c *call) changeVisibility(ctx context.Context, req *visibilityRequest) (empty, error) {
	return c.applyOne(ctx, &req.queueRef, change{req.ReceiptHandle, &req.VisibilityTimeout})
}

type deleteEntry struct {
	entry
	ReceiptHandle string
}

func (e deleteEntry) change() change { return change{ReceiptHandle: e.ReceiptHandle} }

type visibilityEntry struct {
	deleteEntry
	VisibilityTimeout int
}

func (e visibilityEntry) change() change { return change{e.ReceiptHandle, &e.VisibilityTimeout} }

// changeEntry is a deleteEntry or a visibilityEntry.
type changeEntry interface {
	id() string
	change() change
}

// changeBatch returns the action for a batch of deletions or visibility changes.
func changeBatch[E changeEntry](c *call) action {
	return decodingBatch(func(ctx context.Context, to *queueRef, entries []E) (*batchResult[entry], error) {
		changes := make([]change, len(entries))
		for i, e := range entries {
			changes[i] = e.change()
		}

		errs, err := c.authorizeAndApply(ctx, to, changes...)
		return batchResultOf(entries, errs, func(i int) entry { return entry{entries[i].id()} }), err
	})
}
