package leader

import (
	"context"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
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

		task, err := t.enqueue(ctx, f, step)
		if err != nil {
			return nil, err
		}
		started = append(started, &state.Step{Name: step.Name, Task: task, Run: step.Run})
	}

	return started, nil
}

// enqueue enqueues the task for a step and returns its id. If the task already exists, enqueue returns the existing id.
func (t *term) enqueue(ctx context.Context, f *state.File, step *state.Step) (task string, _ error) {
	payload, err := json.Marshal(pb.Task{FileID: hex.EncodeToString(f.Id), Space: f.Space, Run: step.Run})
	if err != nil {
		return "", err
	}

	req := &queuespb.NewTask{
		Queue: pb.Queue, Type: step.Name, Payload: payload, MaxAttempts: new(uint32(maxAttempts)),
		UniqueKey: uniqueKey(f, step), UniqueWindow: dedupWindowSeconds,
	}
	if serve.AllHaveLevel(t.node, fsm.MessagesLevel) { // earlier levels do not fully support fairness keys
		req.FairnessKey = fairnessKey(f, step)
	}

	resp, err := t.tasks.Enqueue(ctx, req)
	if existingTask := serve.HolderOf(err); existingTask != "" {
		return existingTask, nil
	}
	return resp.GetTaskId(), err
}

// uniqueKey returns the unique key of the task for the current run of a step.
func uniqueKey(f *state.File, step *state.Step) string {
	if step.Run == 0 {
		return fmt.Sprintf("%x/%s", f.Id, step.Name)
	}
	return fmt.Sprintf("%x/%s/%d", f.Id, step.Name, step.Run)
}

// fairnessKey returns the key by which tasks take turns. Reruns have a key of their own, so that reprocessing a whole space does not
// delay its new uploads. No space has an asterisk in its name.
func fairnessKey(f *state.File, step *state.Step) string {
	if step.Run == 0 {
		return f.Space
	}
	return f.Space + "*rerun"
}

// failIfTaskFinished marks a step as failed if its task has finished. If the worker has already reported a result, the state machine keeps
// that result.
func (t *term) failIfTaskFinished(ctx context.Context, f *state.File, step *state.Step) error {
	task, err := t.tasks.GetTask(ctx, &queuespb.TaskRequest{TaskId: step.Task})
	if err != nil {
		return err
	}

	// If files were restored without queues, the step's task id may now belong to an unrelated task.
	if task.Queue != pb.Queue || task.UniqueKey != uniqueKey(f, step) {
		return serve.Errorf(serve.NotFound, "the step has no task")
	}
	if task.FinishedAt == nil {
		return nil
	}

	reason := "its task is " + task.State + " without a result"
	if task.Error != "" {
		reason += ": " + strings.ToValidUTF8(task.Error[:min(len(task.Error), maxReason)], "")
	}

	req := &state.Report{Ref: &state.Ref{File: f.Id}, Step: &state.Step{Name: step.Name, State: pb.Failed, Reason: reason, Abandoned: true, Run: step.Run}}
	if step.Name == pb.Scan {
		req.Scan = pb.Unscanned
	}

	_, err = store.Do[state.File](ctx, t.node, machine.OpReport, req)
	if kind := serve.KindOf(err); kind == serve.NotFound || kind == serve.Conflict { // the file is gone, or a new run has started
		return nil
	}
	return err
}
