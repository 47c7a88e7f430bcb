package queues_test

import (
	"encoding/base64"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
)

// largestTask returns a task with the largest encoding: its other fields are full, and a binary attribute brings it to size bytes.
func largestTask(queue string, size int) *pb.NewTask {
	value := base64.StdEncoding.EncodeToString(make([]byte, size-len("a"+"Binary")))
	t := &pb.NewTask{
		Queue: queue, Type: strings.Repeat("t", 200), FairnessKey: strings.Repeat("f", 512), UniqueKey: strings.Repeat("u", 512),
		Attributes:   map[string]*pb.Attribute{"a": {Type: "Binary", Value: value}},
		TraceContext: map[string]string{"t": strings.Repeat("t", 4095)},
		OnUnknown:    "continue",
	}

	for i := range 1000 {
		t.DependsOn = append(t.DependsOn, fmt.Sprint(uint64(1<<52+i<<16)))
	}
	return t
}

// enqueuers returns a function for each way of enqueueing a task in queue f.b, from another shard where possible.
func (f *flowCluster) enqueuers() map[string]func(*pb.NewTask) error {
	ctx := f.t.Context()
	return map[string]func(*pb.NewTask) error{
		"enqueue": func(t *pb.NewTask) error {
			_, err := f.Enqueue(ctx, t)
			return err
		},
		"batch": func(t *pb.NewTask) error {
			resp, err := f.EnqueueBatch(ctx, &pb.EnqueueBatchRequest{Queue: f.b, Tasks: []*pb.NewTask{{Delay: 1e6}, t}})
			f.ok(resp, err)
			f.equal("error of the small task", resp.Results[0].Error, "")
			if resp.Failed > 0 {
				return fmt.Errorf("rejected: %s", resp.Results[1].Error)
			}
			return nil
		},
		"follow-up": func(t *pb.NewTask) error {
			f.add(&pb.NewTask{Queue: f.a})
			done := f.leaseAll(f.a, 1)[0]
			_, err := f.Complete(ctx, &pb.CompleteRequest{TaskId: done.TaskId, LeaseToken: done.LeaseToken, FollowUps: []*pb.NewTask{t}})
			return err
		},
		"workflow": func(t *pb.NewTask) error {
			t.Name = "large"
			_, err := f.Submit(ctx, &pb.SubmitRequest{WorkflowId: f.a, Tasks: []*pb.NewTask{t}})
			return err
		},
		"schedule": func(t *pb.NewTask) error {
			t.DependsOn = nil
			t.OnUnknown = ""
			s, err := f.PutSchedule(ctx, &pb.PutScheduleRequest{Name: f.a, Cron: "1 0 1 1 *", Task: t})
			if err == nil {
				f.equal("attributes of the schedule", len(s.Task.Attributes), 1)
				time.Sleep(time.Minute)
			}
			return err
		},
	}
}

var ways = []string{"enqueue", "batch", "follow-up", "workflow", "schedule"}

func TestLargestTaskFitsThroughEveryPath(t *testing.T) {
	for _, way := range ways {
		withFlowCluster(t, func(f *flowCluster) {
			f.t.Log(way)
			enqueue := f.enqueuers()[way]
			f.wantContains(enqueue(largestTask(f.b, sizes.MaxPayload+1)), "262144")

			sent := largestTask(f.b, sizes.MaxPayload)
			f.ok(nil, enqueue(sent))
			f.SplitAll()
			time.Sleep(5 * time.Second)
			f.equal("attribute", f.leaseAll(f.b, 1)[0].Attributes["a"].Value, sent.Attributes["a"].Value)
		})
	}
}

func TestLargestResultReachesDependentInAnotherShard(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		parent := f.add(&pb.NewTask{Queue: f.a})
		child := f.add(&pb.NewTask{Queue: f.b, DependsOn: []string{parent}})
		f.complete(f.leaseAll(f.a, 1)[0], strings.Repeat("x", sizes.MaxPayload))

		d, err := f.GetDependency(f.t.Context(), &pb.DependencyRequest{TaskId: child, DependencyId: parent})
		f.ok(d, err)
		f.equal("bytes of the result", len(d.Result), sizes.MaxPayload)
	})
}

func TestLargeTasksAreRejectedUntilAllNodesAreUpgraded(t *testing.T) {
	withFlowCluster(t, func(f *flowCluster) {
		mixed := *f.Topology()
		mixed.Nodes = append(slices.Clone(mixed.Nodes), catalog.Node{ID: "old", Level: fsm.MessagesLevel - 1})
		f.SetTopology(&mixed)

		for _, way := range ways {
			f.wantContains(f.enqueuers()[way](largestTask(f.b, 160_000)), "upgrade all nodes") // more than 200,000 in base64
		}

		f.add(&pb.NewTask{Queue: f.b, Payload: make([]byte, 200_000)})
		task := f.leaseAll(f.b, 1)[0]
		_, err := f.Complete(f.t.Context(), &pb.CompleteRequest{TaskId: task.TaskId, LeaseToken: task.LeaseToken, Result: make([]byte, 200_001)})
		f.wantContains(err, "upgrade all nodes")
	})
}
