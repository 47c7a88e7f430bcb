package queues

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
	"github.com/holdfastdb/holdfast/fsm/types/queues/schedules"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/cron"
)

const maxCatchUp, maxPreview = 1000, 1000

// defaultQueue is the queue of a schedule that does not specify one.
const defaultQueue = "default"

func (e *Engine) scheduleOps() []serve.Op {
	const get = pb.Schedules_GetSchedule_FullMethodName
	return []serve.Op{
		serve.OnAll(serve.Handled("PutSchedule", 0, serve.Write, serve.ConfigChange, e.putSchedule).WithAuditDiff(get), scheduleNames),
		serve.On(serve.Handled("GetSchedule", 0, serve.Read, serve.DataRead, e.getSchedule), (*pb.ScheduleRequest).GetName),
		serve.On(serve.Handled("DeleteSchedule", 0, serve.Write, serve.ConfigChange, e.deleteSchedule).WithAuditDiff(get), (*pb.ScheduleRequest).GetName),
		serve.On(serve.Handled("PauseSchedule", 0, serve.Write, serve.ConfigChange, e.pauseSchedule).WithAuditDiff(get), (*pb.ScheduleRequest).GetName),
		serve.On(serve.Handled("ResumeSchedule", 0, serve.Write, serve.ConfigChange, e.resumeSchedule).WithAuditDiff(get), (*pb.ScheduleRequest).GetName),
		serve.On(serve.Handled("RunSchedule", 0, serve.Write, serve.DataChange, e.runSchedule), (*pb.ScheduleRequest).GetName).Since(queues.FairnessLevel),
		serve.Handled("ListSchedules", 0, serve.Read, serve.DataRead, e.listSchedules).Filtered(),
		serve.Handled("Preview", 0, serve.Read, serve.Traffic, e.preview).Filtered(),
	}
}

// doNamed validates the name of a schedule or workflow, and executes an operation on the shard that owns that name. If the operation is a
// command, it must be the only command of the client's request.
func (e *Engine) doNamed(ctx context.Context, field, name string, op uint8, req, resp proto.Message) error {
	if err := CheckName(field, name); err != nil {
		return err
	}
	return e.doForClient(ctx, name, op, req, resp)
}

// onSchedule executes a state machine operation on the named schedule, and converts the resulting schedule to its API form.
func (e *Engine) onSchedule(ctx context.Context, name string, op uint8, req proto.Message) (*pb.Schedule, error) {
	s := &state.Schedule{}
	task := &pb.NewTask{}
	if err := e.doNamed(ctx, "name", name, op, req, s); err != nil {
		return nil, err
	}

	if err := proto.Unmarshal(s.Written, task); err != nil {
		return nil, err
	}

	task.Payload = s.Task.GetPayload()
	task.Attributes = attributesOf(s.Task.GetAttributes())
	return &pb.Schedule{
		Name: s.Name, Cron: s.Cron, Zone: s.Zone, Task: task, CatchUp: s.CatchUp, Paused: s.Paused, Restored: s.Restored, Author: s.Author,
		NextRunAt: serve.Timestamp(fsm.Time(s.Next)), LastRunAt: serve.Timestamp(fsm.Time(s.Last)), UpdatedAt: serve.Timestamp(fsm.Time(s.Updated)),
		SkippedRuns: float64(s.Skipped), LastSkippedAt: serve.Timestamp(fsm.Time(s.LastSkipped)),
	}, nil
}

func scheduleRef(name string) *state.ScheduleRef {
	return &state.ScheduleRef{Slot: uint32(routing.Slot(name)), Name: name}
}

func parseCron(expr, zone string) (*cron.Schedule, error) {
	if err := cmp.Or(serve.CheckText("cron", expr), serve.CheckText("zone", zone)); err != nil {
		return nil, err
	}

	c, err := cron.Parse(expr, zone)
	if err != nil {
		return nil, serve.Invalidf("%v", err)
	}
	return c, nil
}

// nextOccurrence returns the first occurrence of a cron expression after the current shard time.
func (e *Engine) nextOccurrence(name, expr, zone string) (int64, error) {
	c, err := parseCron(expr, zone)
	if err != nil {
		return 0, err
	}

	shard, err := serve.ShardAt(e.node, routing.Slot(name))
	if err != nil {
		return 0, err
	}
	return c.Next(time.UnixMilli(int64(e.node.Now(shard)))).UnixMilli(), nil
}

// scheduledTask returns the task template of a request, with the top-level shorthands (queue, type and payload) and the defaults
// filled in.
func scheduledTask(req *pb.PutScheduleRequest) (*pb.NewTask, error) {
	t := proto.CloneOf(cmp.Or(req.Task, &pb.NewTask{}))
	switch {
	case req.Queue != "" && t.Queue != "", req.Type != "" && t.Type != "", len(req.Payload) > 0 && len(t.Payload) > 0:
		return nil, serve.Invalidf("set queue, type and payload either in the task or next to it")
	case t.RunAt != nil || t.ExpiresAt != nil:
		return nil, serve.Invalidf("a recurring task cannot have run_at or expires_at: use delay or expires_in")
	case len(t.DependsOn) > 0:
		return nil, serve.Invalidf("a recurring task cannot have depends_on")
	}

	t.Queue, t.Type, t.Payload = cmp.Or(t.Queue, req.Queue, defaultQueue), cmp.Or(t.Type, req.Type, req.Name), append(t.Payload, req.Payload...)
	return t, cmp.Or(CheckName("name", req.Name), CheckName("queue", t.Queue))
}

func (e *Engine) putSchedule(ctx context.Context, req *pb.PutScheduleRequest) (*pb.Schedule, error) {
	t, err := scheduledTask(req)
	if err != nil {
		return nil, err
	}

	s := &state.Schedule{
		Slot: uint32(routing.Slot(req.Name)), Name: req.Name, Cron: req.Cron, Zone: cmp.Or(req.Zone, "UTC"),
		QueueSlot: uint32(routing.Slot(t.Queue)), CatchUp: *cmp.Or(req.CatchUp, new(uint32(1))), Author: serve.Author(ctx, e.node),
	}
	if s.CatchUp > maxCatchUp {
		return nil, serve.Invalidf("catch_up is %d, the maximum is %d", s.CatchUp, maxCatchUp)
	}

	if s.Next, err = e.nextOccurrence(s.Name, s.Cron, s.Zone); err != nil {
		return nil, err
	}
	if s.Task, err = newTask(t, serve.Now(e.node)); err != nil {
		return nil, err
	}
	if err := cmp.Or(e.checkLevel(s.Task), e.checkTaskSizeLevel(s.Task)); err != nil {
		return nil, err
	}

	// Written omits the large fields, which s.Task already has. Older nodes read the attributes only from Written.
	t.Payload = nil
	if serve.AllHaveLevel(e.node, fsm.MessagesLevel) {
		t.Attributes = nil
	}
	if s.Written, err = t.MarshalVT(); err != nil {
		return nil, err
	}

	if err := e.admitSchedule(ctx, req.Name); err != nil {
		return nil, err
	}

	s.KeepQueue = req.KeepQueue && serve.AllHaveLevel(e.node, fsm.RulesLevel)
	old, err := e.getSchedule(ctx, &pb.ScheduleRequest{Name: req.Name})
	if req.Paused != nil && err != nil && serve.CodeOf(err) != fsm.NotFound {
		return nil, err
	}
	if err := checkPaused("schedule", req.Paused, old.GetPaused()); err != nil {
		return nil, err
	}

	if old != nil && old.Task.Queue != t.Queue {
		serve.Warnf(ctx, "schedule %q has moved here from the queue %q, which gets no more runs: names are shared by all services", req.Name, old.Task.Queue)
	}
	return e.onSchedule(ctx, req.Name, schedules.OpPut, s)
}

func (e *Engine) getSchedule(ctx context.Context, req *pb.ScheduleRequest) (*pb.Schedule, error) {
	return e.onSchedule(ctx, req.Name, schedules.OpGet, scheduleRef(req.Name))
}

func (e *Engine) deleteSchedule(ctx context.Context, req *pb.ScheduleRequest) (*pb.Deleted, error) {
	return &pb.Deleted{}, e.doNamed(ctx, "name", req.Name, schedules.OpDelete, scheduleRef(req.Name), &state.ScheduleRef{})
}

func (e *Engine) pauseSchedule(ctx context.Context, req *pb.ScheduleRequest) (*pb.Schedule, error) {
	return e.onSchedule(ctx, req.Name, schedules.OpPause, scheduleRef(req.Name))
}

func (e *Engine) resumeSchedule(ctx context.Context, req *pb.ScheduleRequest) (*pb.Schedule, error) {
	s, err := e.getSchedule(ctx, req)
	if err != nil {
		return nil, err
	}

	move := &state.MoveSchedule{Schedule: scheduleRef(req.Name), Cron: s.Cron, Zone: s.Zone}
	if move.Next, err = e.nextOccurrence(s.Name, s.Cron, s.Zone); err != nil {
		return nil, err
	}
	return e.onSchedule(ctx, req.Name, schedules.OpResume, move)
}

// runSchedule runs a schedule once, immediately. It enqueues the task directly instead of through the outbox, so that the client gets the
// task's id or the reason for a rejection.
func (e *Engine) runSchedule(ctx context.Context, req *pb.ScheduleRequest) (*pb.EnqueueResponse, error) {
	s := &state.Schedule{}
	if err := e.doNamed(ctx, "name", req.Name, schedules.OpGet, scheduleRef(req.Name), s); err != nil {
		return nil, err
	}

	queue := s.Task.GetQueue()
	if err := serve.Allow(ctx, queue); err != nil {
		return nil, err
	}

	s.Task.Origin = &state.Origin{Schedule: s.Name}
	resp := &state.Enqueued{}
	if err := e.doForClient(ctx, queue, queues.OpEnqueue, &state.Enqueue{Queue: queue, Tasks: []*state.NewTask{s.Task}, By: actor(ctx)}, resp); err != nil {
		return nil, err
	}
	return enqueuedOf(resp), nil
}

func (e *Engine) listSchedules(ctx context.Context, req *pb.ListSchedulesRequest) (*pb.ListSchedulesResponse, error) {
	size, err := serve.PageSize(req.PageSize)
	if err != nil {
		return nil, err
	}

	names, err := e.scheduleNames(ctx, req.Prefix, req.PageToken)
	if err != nil {
		return nil, err
	}

	own := tenant.From(ctx, access.Read, access.Queues)
	names = slices.DeleteFunc(names, func(name string) bool { return !own.Has(name) })

	page := &pb.ListSchedulesResponse{}
	bytes := 0
	for i, name := range names {
		if i == size || bytes >= serve.MaxPageBytes {
			page.NextPageToken = names[i-1]
			break
		}

		s, err := e.getSchedule(ctx, &pb.ScheduleRequest{Name: name})
		if serve.CodeOf(err) == fsm.NotFound { // deleted meanwhile
			continue
		}
		if err != nil {
			return nil, err
		}
		page.Schedules, bytes = append(page.Schedules, s), bytes+proto.Size(s)
	}

	return page, nil
}

// scheduleNames returns the sorted names of the schedules in all shards. It includes only names that start with prefix and are greater
// than after.
func (e *Engine) scheduleNames(ctx context.Context, prefix, after string) ([]string, error) {
	var names []string
	request := func(key []byte) proto.Message { return &state.KeyPage{After: key} }
	err := EachPage(ctx, e.node, schedules.OpKeys, request, func(page *state.KeyPage) []byte {
		for _, key := range page.Keys {
			if name := schedules.RefOf(string(key)).Name; name > after && strings.HasPrefix(name, prefix) {
				names = append(names, name)
			}
		}
		return page.After
	})

	slices.Sort(names)
	return names, err
}

func (e *Engine) preview(_ context.Context, req *pb.PreviewRequest) (*pb.PreviewResponse, error) {
	c, err := parseCron(req.Cron, req.Zone)
	at := serve.Now(e.node)

	switch {
	case err != nil:
		return nil, err
	case req.Next > maxPreview:
		return nil, serve.Invalidf("next is %d, the maximum is %d", req.Next, maxPreview)
	case req.After.IsValid():
		at = req.After.AsTime()
	case req.After != nil:
		return nil, serve.Invalidf("after is not a valid time")
	}

	resp := &pb.PreviewResponse{}
	for range cmp.Or(req.Next, 5) {
		if at = c.Next(at); at.Year() > 9999 { // RFC 3339 cannot represent later years
			break
		}
		resp.Times = append(resp.Times, at.Format("2006-01-02T15:04:05.999Z07:00"))
	}
	return resp, nil
}
