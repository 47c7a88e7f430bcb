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
		serve.Handled("GetDefaultQuota", 0, serve.Read, serve.Traffic, e.getDefaultQuota).Since(fsm.SharesLevel),
		serve.Handled("SetDefaultQuota", 0, serve.Admin, serve.ConfigChange, e.setDefaultQuota).
			ComparedBy(pb.Queues_GetDefaultQuota_FullMethodName).Since(fsm.SharesLevel),
		onQueue[pb.ConfigureRequest](serve.Handled("Configure", 0, serve.Admin, serve.ConfigChange, e.configure).ComparedBy(get)),
		onQueue[pb.DeleteQueueRequest](serve.Handled("DeleteQueue", 0, serve.Admin, serve.ConfigChange, e.deleteQueue).ComparedBy(get)),
		onQueue[pb.PauseRequest](serve.Handled("Pause", 0, serve.Admin, serve.ConfigChange, e.setPaused(true)).ComparedBy(get)),
		onQueue[pb.PauseRequest](serve.Handled("Resume", 0, serve.Admin, serve.ConfigChange, e.setPaused(false)).ComparedBy(get)),
		onQueue[pb.ListTasksRequest](serve.Handled("ListTasks", 0, serve.Read, serve.DataRead, e.listTasks(""))),
		onQueue[pb.ListTasksRequest](serve.Handled("ListDead", 0, serve.Read, serve.DataRead, e.listTasks("dead"))),
		onQueue[pb.JobRequest](serve.Handled("StartJob", 0, serve.Admin, serve.ConfigChange, e.startJob("", ""))),
		onQueue[pb.JobRequest](serve.Handled("Redrive", 0, serve.Admin, serve.ConfigChange, e.startJob("retry", "dead"))),
		onQueue[pb.JobRequest](serve.Handled("Discard", 0, serve.Admin, serve.ConfigChange, e.startJob("delete", "dead"))),
		onQueue[pb.GetJobRequest](serve.Planned("GetJob", 0, serve.Read, serve.Traffic, planJob(queues.OpGetJob))),
		onQueue[pb.GetJobRequest](serve.Planned("StopJob", 0, serve.Admin, serve.ConfigChange, planJob(queues.OpStopJob))),
	}
}

func (e *Engine) getQueue(ctx context.Context, q *pb.QueueRequest) (*pb.Queue, error) {
	if err := CheckName("queue", q.Queue); err != nil {
		return nil, err
	}

	info := &state.QueueInfo{}
	if err := e.read(ctx, q.Queue, queues.OpGetQueue, &state.QueueRef{Queue: q.Queue}, info); err != nil {
		return nil, err
	}
	return queueOf(info), nil
}

func (e *Engine) listQueues(ctx context.Context, q *pb.ListQueuesRequest) (*pb.ListQueuesResponse, error) {
	after, err := base64.RawURLEncoding.DecodeString(q.PageToken)
	if err != nil || serve.CheckText("", string(after)) != nil {
		return nil, serve.ErrPageToken
	}

	size, err := serve.PageSize(q.PageSize)
	if err = cmp.Or(err, serve.CheckText("prefix", q.Prefix)); err != nil {
		return nil, err
	}

	s, err := step(0, queues.OpListQueues, &state.ListQueues{
		Prefix: q.Prefix, After: string(after), Limit: uint32(size), Within: within(access.From(ctx), serve.Read),
	})
	if err != nil {
		return nil, err
	}

	all := &state.QueueList{}

	// Decoding merges the answers: it appends to the list, and keeps More once it is set.
	if err := serve.EachShard(ctx, e.node, s.Call, func(_ uint32, answer []byte) error { return all.UnmarshalVT(answer) }); err != nil {
		return nil, err
	}

	slices.SortFunc(all.Queues, func(a, b *state.QueueInfo) int { return strings.Compare(a.Queue.Name, b.Queue.Name) })
	r := &pb.ListQueuesResponse{}
	for _, info := range all.Queues[:min(size, len(all.Queues))] {
		r.Queues = append(r.Queues, queueOf(info))
	}

	if all.More || len(all.Queues) > size {
		r.NextPageToken = base64.RawURLEncoding.EncodeToString([]byte(r.Queues[len(r.Queues)-1].Queue))
	}
	return r, nil
}

func (e *Engine) configure(ctx context.Context, q *pb.ConfigureRequest) (*pb.Queue, error) {
	var c checker
	if q.MaxAttempts != nil && *q.MaxAttempts == 0 {
		c.Failf("max_attempts must be at least 1")
	}
	if q.Timeout != nil {
		c.Between("timeout", *q.Timeout, 1, day)
	}

	command := &state.Configure{Queue: c.queue(q.Queue), Settings: &state.Settings{
		MaxAttempts: q.MaxAttempts, Backoff: c.backoff(q.Backoff), TimeoutMs: c.optionalMillis("timeout", q.Timeout),
		MaxRunning: q.MaxRunning, RatePolicy: q.RatePolicy,
		RetentionMs: c.optionalMillis("retention", q.Retention), DeadRetentionMs: c.optionalMillis("dead_retention", q.DeadRetention),
		MaxRunningPerKey: q.MaxRunningPerKey, Sqs: c.sqsSettings(q.Queue, q.Sqs),
	}}

	command.KeepSqs = q.KeepSqs && q.Sqs != nil
	if q.GetMaxRunningPerKey() > 0 || q.Sqs != nil {
		c.Add(e.needFairLevel("max_running_per_key and sqs"))
	} else if !serve.AllHaveLevel(e.node, queues.FairLevel) { // callers send back the 0 that GetQueue has returned
		command.Settings.MaxRunningPerKey = nil
	}

	if target := q.Sqs.GetDeadLetterQueue(); target != "" && c.Err == nil {
		c.Add(e.checkDeadLetterQueue(ctx, target))
	}

	c.AtMost("max_running_by_type", len(q.MaxRunningByType), queues.MaxLanes, "entries")
	for _, name := range slices.Sorted(maps.Keys(q.MaxRunningByType)) {
		command.TypeLimits = append(command.TypeLimits, &state.Configure_TypeLimit{Type: c.name("type", name), MaxRunning: q.MaxRunningByType[name]})
	}

	c.Add(e.addQuota(ctx, q, command))
	if policy := c.Text("rate_policy", q.GetRatePolicy()); policy != "" && c.Err == nil {
		c.Add(e.checkPolicy(ctx, q.Queue, policy))
	}
	if c.Err != nil {
		return nil, c.Err
	}
	return e.changeQueue(ctx, q.Queue, queues.OpConfigure, command)
}

func (e *Engine) setPaused(paused bool) func(context.Context, *pb.PauseRequest) (*pb.Queue, error) {
	return func(ctx context.Context, q *pb.PauseRequest) (*pb.Queue, error) {
		var c checker
		command := &state.Pause{Queue: c.queue(q.Queue), Type: c.name("type", q.Type), Paused: paused}
		if c.Err != nil {
			return nil, c.Err
		}

		info := &state.QueueInfo{}
		if err := e.Do(ctx, routing.Slot(q.Queue), queues.OpGetQueue, &state.QueueRef{Queue: q.Queue}, info); err != nil {
			return nil, err
		}
		if !info.Exists {
			return nil, fsm.Errorf(fsm.NotFound, "no queue %q: check the name; to pause a queue before its first task, configure it first", q.Queue)
		}
		if q.Type != "" && !slices.ContainsFunc(info.Queue.Types, func(t *state.TaskType) bool { return t.Name == q.Type }) {
			serve.Warnf(ctx, "queue %q has no tasks of the type %q: check the name", q.Queue, q.Type)
		}
		if q.Type != "" && !paused && info.Queue.Paused {
			serve.Warnf(ctx, "the whole queue %q is still paused: resume it without a type", q.Queue)
		}

		if i := slices.IndexFunc(info.Queue.Types, (*state.TaskType).GetPaused); i >= 0 && q.Type == "" && !paused {
			serve.Warnf(ctx, "the type %q is still paused: resume it by its name", info.Queue.Types[i].Name)
		}
		return e.changeQueue(ctx, q.Queue, queues.OpPause, command)
	}
}

// changeQueue executes a command and returns the queue.
func (e *Engine) changeQueue(ctx context.Context, queue string, op uint8, command proto.Message) (*pb.Queue, error) {
	if err := e.change(ctx, command, queue, op, command, &state.Empty{}); err != nil {
		return nil, err
	}

	r, err := e.getQueue(ctx, &pb.QueueRequest{Queue: queue})
	if err != nil { // other reasons would promise that nothing was done
		return nil, serve.Errorf(serve.OutcomeUnknown, "the queue was changed, but cannot be read: %v", err)
	}
	return r, nil
}

func (e *Engine) deleteQueue(ctx context.Context, q *pb.DeleteQueueRequest) (*pb.Deleted, error) {
	if err := CheckName("queue", q.Queue); err != nil {
		return nil, err
	}

	// An error would be wrong for a repeated request, whose first attempt has deleted the queue.
	info := &state.QueueInfo{}
	if e.read(ctx, q.Queue, queues.OpGetQueue, &state.QueueRef{Queue: q.Queue}, info) == nil && !info.Exists {
		serve.Warnf(ctx, "there is no queue %q: check the name", q.Queue)
	}
	if !q.Force {
		return &pb.Deleted{}, e.change(ctx, q, q.Queue, queues.OpDeleteQueue, &state.QueueRef{Queue: q.Queue}, &state.Empty{})
	}
	if err := e.needFairLevel("force"); err != nil {
		return nil, err
	}

	job := &state.Job{}
	if err := e.change(ctx, q, q.Queue, queues.OpDropQueue, &state.StartJob{Queue: q.Queue, By: actor(ctx)}, job); err != nil {
		return nil, err
	}
	if job.Id != 0 && job.FinishedAt == 0 {
		serve.Warnf(ctx, "queue %q is deleted when job %d has deleted its %d tasks, unless it gets new tasks or settings", q.Queue, job.Id, job.Total)
	}
	return &pb.Deleted{}, nil
}

// filtered is a request that selects tasks.
type filtered interface {
	GetState() string
	GetType() string
	GetGroup() string
	GetErrorContains() string
	GetCreatedAfter() *timestamppb.Timestamp
	GetCreatedBefore() *timestamppb.Timestamp
}

// implied returns the value of a field. If the method implies one, the request must not have another.
func (c *checker) implied(what, given, implied string) string {
	if implied != "" && given != "" && given != implied {
		c.Failf("%s is always %s for this method: leave it out", what, implied)
	}
	return cmp.Or(implied, given)
}

func (c *checker) filter(q filtered, impliedState string) *state.Filter {
	name := c.implied("state", q.GetState(), impliedState)
	s := state.State(slices.Index(stateNames[1:], name) + 1)
	if name != "" && s == state.State_NONE {
		c.Failf("state %.40q: use one of %s", name, strings.Join(stateNames[1:], ", "))
	}

	return &state.Filter{
		State: s, Type: c.name("type", q.GetType()), Group: c.Text("group", q.GetGroup()), ErrorContains: c.Text("error_contains", q.GetErrorContains()),
		CreatedAfter: c.Time("created_after", q.GetCreatedAfter()), CreatedBefore: c.TimeUp("created_before", q.GetCreatedBefore()),
	}
}

func (e *Engine) listTasks(impliedState string) func(context.Context, *pb.ListTasksRequest) (*pb.ListTasksResponse, error) {
	return func(ctx context.Context, q *pb.ListTasksRequest) (*pb.ListTasksResponse, error) {
		size, err := serve.PageSize(q.PageSize)
		var c checker
		c.Add(err)

		query := &state.ListTasks{Queue: c.queue(q.Queue), Filter: c.filter(q, impliedState), After: c.id("page_token", cmp.Or(q.PageToken, "0")), Limit: uint32(size)}
		query.NewestFirst = q.NewestFirst
		query.OmitBodies = q.OmitPayload
		if c.Err != nil {
			return nil, c.Err
		}

		list := &state.TaskList{}
		if err := e.read(ctx, q.Queue, queues.OpListTasks, query, list); err != nil {
			return nil, err
		}

		r := &pb.ListTasksResponse{Total: list.Total}
		for _, info := range list.Tasks {
			r.Tasks = append(r.Tasks, inspected(info, list.Now, q.OmitPayload))
		}

		if list.Next != 0 {
			r.NextPageToken = pb.ID(list.Next).String()
		}
		return r, nil
	}
}

func (e *Engine) startJob(impliedAction, impliedState string) func(context.Context, *pb.JobRequest) (*pb.Job, error) {
	return func(ctx context.Context, q *pb.JobRequest) (*pb.Job, error) {
		var c checker
		action, ok := state.Job_Action_value[strings.ToUpper(c.implied("action", q.Action, impliedAction))]
		if !ok {
			c.Failf("action %.40q: use retry, cancel or delete", q.Action)
		}

		command := &state.StartJob{Queue: c.queue(q.Queue), Action: state.Job_Action(action), Filter: c.filter(q, impliedState), Limit: c.positive("limit", q.Limit)}
		command.Filter.DueBefore = c.TimeUp("due_before", q.DueBefore)
		if q.DueBefore != nil && !serve.AllHaveLevel(e.node, fsm.IsolationLevel) {
			c.Add(fmt.Errorf("%w: due_before", fsm.ErrTooNew))
		}
		if command.Filter.SizeVT() == 0 && len(q.TaskIds) == 0 && !q.All {
			c.Failf("the job has no filter: select tasks, for example by state or type, or set all to true")
		}
		if command.Force = q.Force; q.Force {
			c.Add(e.needFairLevel("force"))
		}

		if c.AtMost("task_ids", len(q.TaskIds), queues.MaxTasks, "ids"); c.Err == nil {
			for _, id := range q.TaskIds {
				command.Ids = append(command.Ids, c.id("task_ids", id))
			}
		}

		if c.Err != nil {
			return nil, c.Err
		}

		request, job := proto.Clone(command), &state.Job{} // a retry may come from another address
		command.By = actor(ctx)
		if err := e.change(ctx, request, q.Queue, queues.OpStartJob, command, job); err != nil {
			return nil, err
		}
		if job.Total == 0 {
			serve.Warnf(ctx, "queue %q has no tasks for this job: check its name and the state", q.Queue)
		}
		return jobOf(job), nil
	}
}

func planJob(op uint8) func(*pb.GetJobRequest, serve.Who) (serve.Step, error) {
	return func(q *pb.GetJobRequest, _ serve.Who) (serve.Step, error) {
		var c checker
		ref := &state.JobRef{Queue: c.queue(q.Queue), Id: c.id("job_id", q.JobId)}
		if c.Err != nil {
			return serve.Step{}, c.Err
		}
		return stepTo(routing.Slot(q.Queue), op, ref, func(j *state.Job, _ serve.Done) proto.Message { return jobOf(j) })
	}
}
