package queues

import (
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func (e *Engine) queueOps() []serve.Op {
	const get = pb.Queues_GetQueue_FullMethodName
	return []serve.Op{
		onQueue[pb.QueueRequest](serve.Handled("GetQueue", 0, serve.Read, serve.Traffic, e.getQueue)),
		serve.Handled("ListQueues", 0, serve.Read, serve.Traffic, e.listQueues).Filtered(),
		serve.Handled("GetDefaultQuota", 0, serve.Read, serve.Traffic, e.getDefaultQuota).Since(fsm.FairShareLevel),
		serve.Handled("SetDefaultQuota", 0, serve.Admin, serve.ConfigChange, e.setDefaultQuota).
			WithAuditDiff(pb.Queues_GetDefaultQuota_FullMethodName).Since(fsm.FairShareLevel),
		onQueue[pb.ConfigureRequest](serve.Handled("Configure", 0, serve.Admin, serve.ConfigChange, e.configure).WithAuditDiff(get)),
		onQueue[pb.DeleteQueueRequest](serve.Handled("DeleteQueue", 0, serve.Admin, serve.ConfigChange, e.deleteQueue).WithAuditDiff(get)),
		onQueue[pb.PauseRequest](serve.Handled("Pause", 0, serve.Admin, serve.ConfigChange, e.setPaused(true)).WithAuditDiff(get)),
		onQueue[pb.PauseRequest](serve.Handled("Resume", 0, serve.Admin, serve.ConfigChange, e.setPaused(false)).WithAuditDiff(get)),
		onQueue[pb.ListTasksRequest](serve.Handled("ListTasks", 0, serve.Read, serve.DataRead, e.listTasks(""))),
		onQueue[pb.ListTasksRequest](serve.Handled("ListDead", 0, serve.Read, serve.DataRead, e.listTasks("dead"))),
		onQueue[pb.JobRequest](serve.Handled("StartJob", 0, serve.Admin, serve.ConfigChange, e.startJob("", ""))),
		onQueue[pb.JobRequest](serve.Handled("Redrive", 0, serve.Admin, serve.ConfigChange, e.startJob("retry", "dead"))),
		onQueue[pb.JobRequest](serve.Handled("Discard", 0, serve.Admin, serve.ConfigChange, e.startJob("delete", "dead"))),
		onQueue[pb.GetJobRequest](serve.Planned("GetJob", 0, serve.Read, serve.Traffic, planJob(queues.OpGetJob))),
		onQueue[pb.GetJobRequest](serve.Planned("StopJob", 0, serve.Admin, serve.ConfigChange, planJob(queues.OpStopJob))),
	}
}

func (e *Engine) getQueue(ctx context.Context, req *pb.QueueRequest) (*pb.Queue, error) {
	if err := CheckName("queue", req.Queue); err != nil {
		return nil, err
	}

	info := &state.QueueInfo{}
	if err := e.read(ctx, req.Queue, queues.OpGetQueue, &state.QueueRef{Queue: req.Queue}, info); err != nil {
		return nil, err
	}
	return queueOf(info), nil
}

func (e *Engine) listQueues(ctx context.Context, req *pb.ListQueuesRequest) (*pb.ListQueuesResponse, error) {
	return e.findQueues(ctx, req, &state.ListQueues{Within: within(access.From(ctx), serve.Read)})
}

// findQueues returns the page that req asks for, out of the queues that also match the filters in query.
func (e *Engine) findQueues(ctx context.Context, req *pb.ListQueuesRequest, query *state.ListQueues) (*pb.ListQueuesResponse, error) {
	after, err := base64.RawURLEncoding.DecodeString(req.PageToken)
	if err != nil || serve.CheckText("", string(after)) != nil {
		return nil, serve.ErrPageToken
	}

	size, err := serve.PageSize(req.PageSize)
	if err = cmp.Or(err, serve.CheckText("prefix", req.Prefix)); err != nil {
		return nil, err
	}

	query.Prefix = req.Prefix
	query.After = string(after)
	query.Limit = uint32(size)
	s, err := step(0, queues.OpListQueues, query)
	if err != nil {
		return nil, err
	}

	all := &state.QueueList{}

	// Decoding into the same message merges the responses: it appends to the list, and keeps More once it is set.
	if err := serve.EachShard(ctx, e.node, s.Call, func(_ uint32, body []byte) error { return all.UnmarshalVT(body) }); err != nil {
		return nil, err
	}

	slices.SortFunc(all.Queues, func(a, b *state.QueueInfo) int { return strings.Compare(a.Queue.Name, b.Queue.Name) })
	resp := &pb.ListQueuesResponse{}
	for _, info := range all.Queues[:min(size, len(all.Queues))] {
		resp.Queues = append(resp.Queues, queueOf(info))
	}

	if all.More || len(all.Queues) > size {
		resp.NextPageToken = base64.RawURLEncoding.EncodeToString([]byte(resp.Queues[len(resp.Queues)-1].Queue))
	}
	return resp, nil
}

func (e *Engine) configure(ctx context.Context, req *pb.ConfigureRequest) (*pb.Queue, error) {
	var c checker
	if req.MaxAttempts != nil && *req.MaxAttempts == 0 {
		c.Failf("max_attempts must be at least 1")
	}
	if req.Timeout != nil {
		c.Between("timeout", *req.Timeout, 1, day)
	}

	command := &state.Configure{Queue: c.queue(req.Queue), Settings: &state.Settings{
		MaxAttempts: req.MaxAttempts, Backoff: c.backoff(req.Backoff), TimeoutMs: c.optionalMillis("timeout", req.Timeout),
		MaxRunning: req.MaxRunning, RatePolicy: req.RatePolicy,
		RetentionMs: c.optionalMillis("retention", req.Retention), DeadRetentionMs: c.optionalMillis("dead_retention", req.DeadRetention),
		MaxRunningPerKey: req.MaxRunningPerKey, Sqs: c.sqsSettings(req.Queue, req.Sqs),
	}}

	command.KeepSqs = req.KeepSqs && req.Sqs != nil
	if req.GetMaxRunningPerKey() > 0 || req.Sqs != nil {
		c.Add(e.requireFairnessLevel("max_running_per_key and sqs"))
	} else if !serve.AllHaveLevel(e.node, queues.FairnessLevel) { // ignore a 0 that the client copied from GetQueue
		command.Settings.MaxRunningPerKey = nil
	}

	command.Tags = c.tags(req.Tags, req.RemoveTags)
	command.RemoveTags = req.RemoveTags
	c.Add(e.checkMetadataLevel(req))
	if req.Sqs.GetEncrypted() && c.Err == nil {
		c.Add(e.checkAllNodesEncrypt(ctx))
	}

	if target := req.Sqs.GetDeadLetterQueue(); target != "" && c.Err == nil {
		c.Add(e.checkDeadLetterQueue(ctx, target))
	}

	c.AtMost("max_running_by_type", len(req.MaxRunningByType), queues.MaxSubqueues, "entries")
	for _, name := range slices.Sorted(maps.Keys(req.MaxRunningByType)) {
		command.TypeLimits = append(command.TypeLimits, &state.Configure_TypeLimit{Type: c.name("type", name), MaxRunning: req.MaxRunningByType[name]})
	}

	c.Add(e.addQuota(ctx, req, command))
	if policy := c.Text("rate_policy", req.GetRatePolicy()); policy != "" && c.Err == nil {
		c.Add(e.checkPolicy(ctx, req.Queue, policy))
	}
	if c.Err != nil {
		return nil, c.Err
	}

	if req.Paused != nil {
		info := &state.QueueInfo{}
		err := e.Do(ctx, routing.Slot(req.Queue), queues.OpGetQueue, &state.QueueRef{Queue: req.Queue}, info)
		if err := cmp.Or(err, checkPaused("queue", req.Paused, info.Queue.GetPaused())); err != nil {
			return nil, err
		}
	}
	return e.changeQueue(ctx, req.Queue, queues.OpConfigure, command)
}

// checkPaused returns an fsm.Conflict error if a request has the field paused, and its value differs from the stored one.
func checkPaused(resource string, given *bool, stored bool) error {
	if given == nil || *given == stored {
		return nil
	}
	return fsm.Errorf(fsm.Conflict, "paused is %t, and this request cannot change it: pause or resume the %s instead", stored, resource)
}

func (e *Engine) setPaused(paused bool) func(context.Context, *pb.PauseRequest) (*pb.Queue, error) {
	return func(ctx context.Context, req *pb.PauseRequest) (*pb.Queue, error) {
		var c checker
		command := &state.Pause{Queue: c.queue(req.Queue), Type: c.name("type", req.Type), Paused: paused}
		if c.Err != nil {
			return nil, c.Err
		}

		info := &state.QueueInfo{}
		if err := e.Do(ctx, routing.Slot(req.Queue), queues.OpGetQueue, &state.QueueRef{Queue: req.Queue}, info); err != nil {
			return nil, err
		}
		if !info.Exists {
			return nil, fsm.Errorf(fsm.NotFound, "no queue %q: check the name; to pause a queue before its first task, configure it first", req.Queue)
		}
		if req.Type != "" && !slices.ContainsFunc(info.Queue.Types, func(t *state.TaskType) bool { return t.Name == req.Type }) {
			serve.Warnf(ctx, "queue %q has no tasks of the type %q: check the name", req.Queue, req.Type)
		}
		if req.Type != "" && !paused && info.Queue.Paused {
			serve.Warnf(ctx, "the whole queue %q is still paused: resume it without a type", req.Queue)
		}

		if i := slices.IndexFunc(info.Queue.Types, (*state.TaskType).GetPaused); i >= 0 && req.Type == "" && !paused {
			serve.Warnf(ctx, "the type %q is still paused: resume it by its name", info.Queue.Types[i].Name)
		}
		return e.changeQueue(ctx, req.Queue, queues.OpPause, command)
	}
}

// changeQueue executes a command that modifies a queue, and then reads and returns the updated queue.
func (e *Engine) changeQueue(ctx context.Context, queue string, op uint8, command proto.Message) (*pb.Queue, error) {
	if err := e.doForClient(ctx, queue, op, command, &state.Empty{}); err != nil {
		return nil, err
	}

	r, err := e.getQueue(ctx, &pb.QueueRequest{Queue: queue})
	if err != nil { // other error reasons would imply that the command had no effect
		return nil, serve.Errorf(serve.OutcomeUnknown, "the queue was changed, but cannot be read: %v", err)
	}
	return r, nil
}

func (e *Engine) deleteQueue(ctx context.Context, req *pb.DeleteQueueRequest) (*pb.Deleted, error) {
	if err := CheckName("queue", req.Queue); err != nil {
		return nil, err
	}

	// A missing queue is only a warning, so that a client without an idempotency key can repeat the request.
	info := &state.QueueInfo{}
	if e.read(ctx, req.Queue, queues.OpGetQueue, &state.QueueRef{Queue: req.Queue}, info) == nil && !info.Exists {
		serve.Warnf(ctx, "there is no queue %q: check the name", req.Queue)
	}
	if !req.Force {
		return &pb.Deleted{}, e.doForClient(ctx, req.Queue, queues.OpDeleteQueue, &state.QueueRef{Queue: req.Queue}, &state.Empty{})
	}
	if err := e.requireFairnessLevel("force"); err != nil {
		return nil, err
	}

	job := &state.Job{}
	if err := e.doForClient(ctx, req.Queue, queues.OpDropQueue, &state.StartJob{Queue: req.Queue, By: actor(ctx)}, job); err != nil {
		return nil, err
	}
	if job.Id != 0 && job.FinishedAt == 0 {
		serve.Warnf(ctx, "queue %q is deleted when job %d has deleted its %d tasks, unless it gets new tasks or settings", req.Queue, job.Id, job.Total)
	}
	return &pb.Deleted{}, nil
}

// taskFilterRequest is a request that selects tasks.
type taskFilterRequest interface {
	GetState() string
	GetType() string
	GetGroup() string
	GetFairnessKey() string
	GetErrorContains() string
	GetCreatedAfter() *timestamppb.Timestamp
	GetCreatedBefore() *timestamppb.Timestamp
}

// implied returns the effective value of a field that some API methods fix, as ListDead fixes state to "dead". It returns implied if that
// is set, and otherwise given. It records an error if the two conflict.
func (c *checker) implied(what, given, implied string) string {
	if implied != "" && given != "" && given != implied {
		c.Failf("%s is always %s for this method: leave it out", what, implied)
	}
	return cmp.Or(implied, given)
}

func (c *checker) filter(req taskFilterRequest, impliedState string) *state.Filter {
	name := c.implied("state", req.GetState(), impliedState)
	s := state.State(slices.Index(stateNames[1:], name) + 1)
	if name != "" && s == state.State_NONE {
		c.Failf("state %.40q: use one of %s", name, strings.Join(stateNames[1:], ", "))
	}

	return &state.Filter{
		State: s, Type: c.name("type", req.GetType()), Group: c.Text("group", req.GetGroup()), ErrorContains: c.Text("error_contains", req.GetErrorContains()),
		CreatedAfter: c.Time("created_after", req.GetCreatedAfter()), CreatedBefore: c.TimeCeil("created_before", req.GetCreatedBefore()),
		FairnessKey: c.Text("fairness_key", req.GetFairnessKey()),
	}
}

// checkFilterLevel returns an error if some nodes do not know a field of a filter yet.
func (e *Engine) checkFilterLevel(req taskFilterRequest) error {
	if req.GetFairnessKey() != "" && !serve.AllHaveLevel(e.node, fsm.MessagesLevel) {
		return fmt.Errorf("%w: the filter fairness_key", fsm.ErrTooNew)
	}
	return nil
}

func (e *Engine) listTasks(impliedState string) func(context.Context, *pb.ListTasksRequest) (*pb.ListTasksResponse, error) {
	return func(ctx context.Context, req *pb.ListTasksRequest) (*pb.ListTasksResponse, error) {
		size, err := serve.PageSize(req.PageSize)
		var c checker
		c.Add(err)
		c.Add(e.checkFilterLevel(req))

		query := &state.ListTasks{Queue: c.queue(req.Queue), Filter: c.filter(req, impliedState), After: c.id("page_token", cmp.Or(req.PageToken, "0")), Limit: uint32(size)}
		query.NewestFirst = req.NewestFirst
		query.OmitBodies = req.OmitPayload
		if req.MessageId != "" {
			query.Filter.MessageTask = c.id("message_id", req.MessageId)
			c.Add(e.CheckMessagesLevel("message_id"))
		}
		if c.Err != nil {
			return nil, c.Err
		}

		list := &state.TaskList{}
		if err := e.read(ctx, req.Queue, queues.OpListTasks, query, list); err != nil {
			return nil, err
		}

		resp := &pb.ListTasksResponse{Total: list.Total}
		for _, info := range list.Tasks {
			resp.Tasks = append(resp.Tasks, taskForRead(info, list.Now, req.OmitPayload))
		}

		if list.Next != 0 {
			resp.NextPageToken = pb.ID(list.Next).String()
		}
		return resp, nil
	}
}

func (e *Engine) startJob(impliedAction, impliedState string) func(context.Context, *pb.JobRequest) (*pb.Job, error) {
	return func(ctx context.Context, req *pb.JobRequest) (*pb.Job, error) {
		var c checker
		action, ok := state.Job_Action_value[strings.ToUpper(c.implied("action", req.Action, impliedAction))]
		if !ok {
			c.Failf("action %.40q: use retry, cancel or delete", req.Action)
		}

		command := &state.StartJob{Queue: c.queue(req.Queue), Action: state.Job_Action(action), Filter: c.filter(req, impliedState), Limit: c.positive("limit", req.Limit)}
		c.Add(e.checkFilterLevel(req))
		command.Filter.DueBefore = c.TimeCeil("due_before", req.DueBefore)
		if req.DueBefore != nil && !serve.AllHaveLevel(e.node, fsm.IsolationLevel) {
			c.Add(fmt.Errorf("%w: due_before", fsm.ErrTooNew))
		}
		if command.Filter.SizeVT() == 0 && len(req.TaskIds) == 0 && !req.All {
			c.Failf("the job has no filter: select tasks, for example by state or type, or set all to true")
		}
		if command.Force = req.Force; req.Force {
			c.Add(e.requireFairnessLevel("force"))
		}

		if c.AtMost("task_ids", len(req.TaskIds), queues.MaxTasks, "ids"); c.Err == nil {
			for _, id := range req.TaskIds {
				command.Ids = append(command.Ids, c.id("task_ids", id))
			}
		}

		if c.Err != nil {
			return nil, c.Err
		}

		job := &state.Job{}
		command.By = actor(ctx)
		if err := e.doForClient(ctx, req.Queue, queues.OpStartJob, command, job); err != nil {
			return nil, err
		}
		if job.Total == 0 {
			serve.Warnf(ctx, "queue %q has no tasks for this job: check its name and the state", req.Queue)
		}
		return jobOf(job), nil
	}
}

func planJob(op uint8) func(*pb.GetJobRequest, serve.RequestIdentity) (serve.Step, error) {
	return func(req *pb.GetJobRequest, _ serve.RequestIdentity) (serve.Step, error) {
		var c checker
		ref := &state.JobRef{Queue: c.queue(req.Queue), Id: c.id("job_id", req.JobId)}
		if c.Err != nil {
			return serve.Step{}, c.Err
		}
		return stepTo(routing.Slot(req.Queue), op, ref, func(j *state.Job, _ serve.StepResult) (proto.Message, error) { return jobOf(j), nil })
	}
}
