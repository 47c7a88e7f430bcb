package sqs

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"regexp"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/queues"
)

type listSourcesRequest struct {
	queueRef
	NextToken  string
	MaxResults *int
}

type listSourcesResult struct {
	QueueURLs []string `json:"queueUrls"`
	NextToken string   `json:",omitempty"`
}

func (c *call) listDeadLetterSources(ctx context.Context, req *listSourcesRequest) (*listSourcesResult, error) {
	size, err := inRange("MaxResults", req.MaxResults, 1, maxListed, maxListed)
	if err != nil {
		return nil, err
	}

	queue, _, err := c.resolveQueue(ctx, &req.queueRef)
	if err != nil {
		return nil, err
	}

	readable := tenant.From(ctx, access.Read, access.Queues).Patterns()
	page, err := c.engine.DeadLetterSources(ctx, queue, readable, &pb.ListQueuesRequest{PageToken: req.NextToken, PageSize: uint32(size)})
	if err != nil {
		return nil, err
	}

	resp := &listSourcesResult{QueueURLs: []string{}, NextToken: page.NextPageToken}
	for _, source := range page.Queues {
		resp.QueueURLs = append(resp.QueueURLs, c.urlOf(source.Queue))
	}
	return resp, nil
}

// queueARNPattern matches arn:PARTITION:sqs:REGION:ACCOUNT:NAME and captures the name.
var queueARNPattern = regexp.MustCompile(`^arn:[^:]*:sqs:[^:]*:[^:]*:(.+)$`)

// queueOfARN returns the name of the queue in the value of a parameter.
func queueOfARN(parameter, arn string) (string, error) {
	if arn == "" {
		return "", fail(missingParameter, "the request needs the parameter %s", parameter)
	}

	groups := queueARNPattern.FindStringSubmatch(arn)
	if groups == nil || queues.CheckName("queue", groups[1]) != nil {
		return "", fail(invalidParameter, "%s is not the ARN of a queue", parameter)
	}
	return groups[1], nil
}

// requireQueue returns an error unless the queue that a parameter names exists. It does not authorize the request.
func (c *call) requireQueue(ctx context.Context, parameter, queue string) error {
	found, err := c.engine.SQSQueue(ctx, queue)
	if err != nil {
		return err
	}
	if !found.Exists || found.Deleting {
		return fail(resourceNotFound, "the queue in %s does not exist", parameter)
	}
	return nil
}

// withMoveSource runs f if the queue in SourceArn exists. The request is authorized and audited as req to the given API method.
func (c *call) withMoveSource(ctx context.Context, method string, req moveAudit, f func() error) error {
	return c.local.Observe(ctx, method, req.GetQueue(), req, func() error {
		if err := c.engine.CheckMessagesLevel("message move tasks"); err != nil {
			return err
		}
		if err := c.requireQueue(ctx, "SourceArn", req.GetQueue()); err != nil {
			return err
		}
		return f()
	})
}

// moveAudit is the API request that stands for an action on move tasks.
type moveAudit interface {
	proto.Message
	GetQueue() string
}

// moveHandle is the content of a TaskHandle, which is this JSON object in base64, as in SQS.
type moveHandle struct {
	TaskID    string `json:"taskId"`
	SourceARN string `json:"sourceArn"`
}

func (c *call) handleOf(m *state.MoveTask) string {
	handle := moveHandle{TaskID: pb.ID(m.Id).MessageID(m.StartedAt), SourceARN: c.arnOf(m.Request.Queue)}
	text, _ := json.Marshal(handle) // cannot fail for strings
	return base64.StdEncoding.EncodeToString(text)
}

// parseMoveHandle returns the move task that a TaskHandle names. Its id is 0 if Holdfast has not issued the handle.
func parseMoveHandle(text string) (*state.JobRef, error) {
	var handle moveHandle
	decoded, err := base64.StdEncoding.DecodeString(text)
	if err != nil || json.Unmarshal(decoded, &handle) != nil {
		return nil, fail(invalidParameter, "the TaskHandle is not one that StartMessageMoveTask has returned")
	}

	id, ok := pb.ParseID(handle.TaskID)
	if !ok {
		id = 0
	}

	queue, err := queueOfARN("TaskHandle", handle.SourceARN)
	return &state.JobRef{Queue: queue, Id: uint64(id)}, err
}

type startMoveRequest struct {
	SourceARN      string `json:"SourceArn"`
	DestinationARN string `json:"DestinationArn"`
	Rate           *int   `json:"MaxNumberOfMessagesPerSecond"`
}

func (req *startMoveRequest) command() (*state.StartMoveTask, error) {
	source, sourceErr := queueOfARN("SourceArn", req.SourceARN)
	rate, rateErr := inRange("MaxNumberOfMessagesPerSecond", req.Rate, 1, machine.MaxMoveRate, 0)
	command := &state.StartMoveTask{Queue: source, Rate: uint32(rate)}
	if err := cmp.Or(sourceErr, rateErr); err != nil || req.DestinationARN == "" {
		return command, err
	}

	var err error
	command.Destination, err = queueOfARN("DestinationArn", req.DestinationARN)
	return command, err
}

type startMoveResult struct{ TaskHandle string }

func (c *call) startMoveTask(ctx context.Context, req *startMoveRequest) (*startMoveResult, error) {
	command, err := req.command()
	if err != nil {
		return nil, err
	}

	audit := &pb.JobRequest{Queue: command.Queue, Action: "move"}
	if command.Destination != "" {
		audit.Action = "move to " + command.Destination
	}

	resp := &startMoveResult{}
	err = c.withMoveSource(ctx, pb.Queues_StartJob_FullMethodName, audit, func() error {
		if err := c.checkMove(ctx, command); err != nil {
			return err
		}

		started, err := c.engine.StartMoveTask(ctx, command)
		if err == nil {
			resp.TaskHandle = c.handleOf(started)
		}
		return err
	})
	return resp, err
}

// checkMove returns an error unless the source of a move task is a dead-letter queue, and the client may move its messages to the
// destination. If there is no destination, the state machine checks the client's grants for each message.
func (c *call) checkMove(ctx context.Context, command *state.StartMoveTask) error {
	sources, err := c.engine.DeadLetterSources(ctx, command.Queue, nil, &pb.ListQueuesRequest{PageSize: 1})
	if err != nil {
		return err
	}
	if len(sources.Queues) == 0 {
		return fail(invalidParameter, "the queue in SourceArn is not a dead-letter queue: no RedrivePolicy names it")
	}

	destination := command.Destination
	switch {
	case destination == "":
		return nil
	case destination == command.Queue:
		return fail(invalidParameter, "SourceArn and DestinationArn name the same queue")
	case queues.IsFIFO(destination) != queues.IsFIFO(command.Queue):
		return fail(invalidParameter, "SourceArn and DestinationArn must both name FIFO queues, or neither")
	}

	if err := tenant.From(ctx, access.Send, access.Queues).Allow(destination); err != nil {
		return err
	}
	return c.requireQueue(ctx, "DestinationArn", destination)
}

type listMovesRequest struct {
	SourceARN  string `json:"SourceArn"`
	MaxResults *int
}

type listMovesResult struct{ Results []moveResult }

// moveResult describes a move task.
type moveResult struct {
	// TaskHandle is only set while the move task is running.
	TaskHandle     string `json:",omitempty"`
	Status         string
	SourceARN      string `json:"SourceArn"`
	DestinationARN string `json:"DestinationArn,omitempty"`
	Rate           uint32 `json:"MaxNumberOfMessagesPerSecond,omitempty"`
	Moved          uint32 `json:"ApproximateNumberOfMessagesMoved"`
	Total          uint32 `json:"ApproximateNumberOfMessagesToMove"`
	FailureReason  string `json:",omitempty"`
	// StartedTimestamp is in Unix milliseconds.
	StartedTimestamp int64
}

var failureReasons = map[state.MoveFailure]string{
	state.MoveFailure_NO_TARGET:     queueDoesNotExist.legacy,
	state.MoveFailure_TARGET_FULL:   overLimit.legacy,
	state.MoveFailure_TARGET_DENIED: accessDenied.legacy,
	state.MoveFailure_NO_SOURCE:     "CouldNotDetermineMessageSource",
	state.MoveFailure_NOT_MOVABLE:   "TaskNotMovable",
}

func (c *call) moveResultOf(m *state.MoveTask) moveResult {
	r := moveResult{SourceARN: c.arnOf(m.Request.Queue), Rate: m.Request.Rate, Moved: m.Moved, Total: m.Total, StartedTimestamp: m.StartedAt}
	if m.Request.Destination != "" {
		r.DestinationARN = c.arnOf(m.Request.Destination)
	}

	switch {
	case m.FinishedAt == 0:
		r.Status = "RUNNING"
		r.TaskHandle = c.handleOf(m)
	case m.Cancelled:
		r.Status = "CANCELLED"
	case m.Failure != state.MoveFailure_NO_FAILURE:
		r.Status = "FAILED"
		r.FailureReason = failureReasons[m.Failure]
	default:
		r.Status = "COMPLETED"
	}
	return r
}

func (c *call) listMoveTasks(ctx context.Context, req *listMovesRequest) (*listMovesResult, error) {
	queue, queueErr := queueOfARN("SourceArn", req.SourceARN)
	limit, limitErr := inRange("MaxResults", req.MaxResults, 1, machine.MaxMoveTasks, 1)
	if err := cmp.Or(queueErr, limitErr); err != nil {
		return nil, err
	}

	list := &state.MoveTasks{}
	err := c.withMoveSource(ctx, pb.Queues_GetJob_FullMethodName, &pb.GetJobRequest{Queue: queue}, func() error {
		return c.engine.Do(ctx, routing.Slot(queue), machine.OpListMoveTasks, &state.QueueRef{Queue: queue}, list)
	})

	resp := &listMovesResult{Results: []moveResult{}}
	for _, m := range list.Tasks[:min(limit, len(list.Tasks))] {
		resp.Results = append(resp.Results, c.moveResultOf(m))
	}
	return resp, err
}

type cancelMoveRequest struct{ TaskHandle string }

type cancelMoveResult struct {
	Moved uint32 `json:"ApproximateNumberOfMessagesMoved"`
}

func (c *call) cancelMoveTask(ctx context.Context, req *cancelMoveRequest) (*cancelMoveResult, error) {
	ref, err := parseMoveHandle(req.TaskHandle)
	if err != nil {
		return nil, err
	}

	cancelled := &state.MoveTask{}
	audit := &pb.GetJobRequest{Queue: ref.Queue, JobId: pb.ID(ref.Id).String()}
	err = c.withMoveSource(ctx, pb.Queues_StopJob_FullMethodName, audit, func() error {
		return c.engine.Do(ctx, routing.Slot(ref.Queue), machine.OpCancelMoveTask, ref, cancelled)
	})
	if serve.CodeOf(err) == fsm.NotFound {
		return nil, fail(resourceNotFound, "the move task does not exist")
	}
	return &cancelMoveResult{Moved: cancelled.Moved}, err
}
