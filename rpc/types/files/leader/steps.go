package leader

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/files/store"
)

const (
	maxAttempts = 5
	// dedupWindowSeconds is how long a task's unique key stays reserved. It prevents a slow leader from enqueuing a second task after
	// the first has completed.
	dedupWindowSeconds = 600
	maxReason          = 300 // bytes
)

// reconcileSteps enqueues a task for each processing step that is due and has no task, and fails the steps whose tasks finished
// without reporting a result. It returns the steps that got a new task.
func (t *term) reconcileSteps(ctx context.Context, f *state.File) (started []*state.Step, _ error) {
	for _, step := range machine.DueSteps(f) {
		if step.Task != "" {
			err := t.failIfTaskFinished(ctx, f, step)
			if err == nil {
				continue
			}
			if serve.KindOf(err) != serve.NotFound { // a task that was deleted, or is missing after a restore, is replaced
				return nil, err
			}
		}

		task, err := t.enqueue(ctx, f, step.Name)
		if err != nil {
			return nil, err
		}
		started = append(started, &state.Step{Name: step.Name, Task: task})
	}

	return started, nil
}

// enqueue enqueues the task for a step and returns its id. If the task already exists, enqueue returns the existing id.
func (t *term) enqueue(ctx context.Context, f *state.File, step string) (task string, _ error) {
	id := hex.EncodeToString(f.Id)
	payload, err := json.Marshal(pb.Task{FileID: id, Space: f.Space})
	if err != nil {
		return "", err
	}

	resp, err := t.tasks.Enqueue(ctx, &queuespb.NewTask{
		Queue: pb.Queue, Type: step, Payload: payload, MaxAttempts: new(uint32(maxAttempts)), UniqueKey: id + "/" + step, UniqueWindow: dedupWindowSeconds,
	})
	if existingTask := serve.HolderOf(err); existingTask != "" {
		return existingTask, nil
	}
	return resp.GetTaskId(), err
}

// failIfTaskFinished marks a step as failed if its task has finished. If the worker has already reported a result, the state machine keeps
// that result.
func (t *term) failIfTaskFinished(ctx context.Context, f *state.File, step *state.Step) error {
	task, err := t.tasks.GetTask(ctx, &queuespb.TaskRequest{TaskId: step.Task})
	if err != nil {
		return err
	}

	// If files were restored without queues, the step's task id may now belong to an unrelated task.
	if task.Queue != pb.Queue || task.UniqueKey != hex.EncodeToString(f.Id)+"/"+step.Name {
		return serve.Errorf(serve.NotFound, "the step has no task")
	}
	if task.FinishedAt == nil {
		return nil
	}

	reason := "its task is " + task.State + " without a result"
	if task.Error != "" {
		reason += ": " + strings.ToValidUTF8(task.Error[:min(len(task.Error), maxReason)], "")
	}

	req := &state.Report{Ref: &state.Ref{File: f.Id}, Step: &state.Step{Name: step.Name, State: pb.Failed, Reason: reason, Abandoned: true}}
	if step.Name == pb.Scan {
		req.Scan = pb.Unscanned
	}

	_, err = store.Do[state.File](ctx, t.node, machine.OpReport, req)
	if serve.KindOf(err) == serve.NotFound { // the file is gone
		return nil
	}
	return err
}
