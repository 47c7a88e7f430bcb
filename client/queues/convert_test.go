package queues

import (
	"testing"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestScheduleConfigSurvivesGetAndPut(t *testing.T) {
	task := &queuespb.NewTask{
		Name:         "name",
		Queue:        "queue",
		Type:         "type",
		Payload:      []byte("payload"),
		Priority:     new(uint32(2)),
		RunAt:        timestamppb.New(time.Unix(100, 0)),
		Delay:        1.001,
		ExpiresAt:    timestamppb.New(time.Unix(200, 0)),
		ExpiresIn:    new(3.5),
		MaxAttempts:  new(uint32(4)),
		Backoff:      &queuespb.Backoff{Initial: new(0.25), Multiplier: new(3.0), Max: new(60.0), Jitter: new(0.5)},
		Timeout:      new(5.0),
		UniqueKey:    "key",
		UniqueWindow: 6,
		Replace:      true,
		Group:        "group",
		FairnessKey:  "customer",
		Requires:     map[string]string{"gpu": "yes"},
		DependsOn:    []string{"17"},
		OnFailure:    "skip",
		OnUnknown:    "continue",
		Attributes:   map[string]*queuespb.Attribute{"size": {Type: "Number", Value: "7"}},
		TraceContext: map[string]string{"traceparent": "parent"},
	}
	fake.RequireAllFields(t, task)
	fake.RequireAllFields(t, task.Backoff)
	fake.RequireAllFields(t, task.Attributes["size"])

	// The exceptions are shorthands for fields of the task, and conditions of the call.
	want := &queuespb.PutScheduleRequest{Name: "report", Cron: "@daily", Zone: "Asia/Tokyo", Task: task, CatchUp: new(uint32(0))}
	fake.RequireAllFields(t, want, "queue", "type", "payload", "keep_queue", "paused")

	stored := scheduleOf(&queuespb.Schedule{Name: "report", Cron: "@daily", Zone: "Asia/Tokyo", Task: task, CatchUp: 0})
	if got := stored.proto(stored.Name); !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestQueueConfigSurvivesGetAndUpdate(t *testing.T) {
	want := &queuespb.ConfigureRequest{
		Queue:            "mail",
		MaxAttempts:      new(uint32(1)),
		Backoff:          &queuespb.Backoff{Initial: new(0.0), Max: new(0.0), Jitter: new(0.0)},
		Timeout:          new(2.5),
		MaxRunning:       new(uint32(3)),
		MaxRunningByType: map[string]uint32{"welcome": 4},
		MaxRunningPerKey: new(uint32(5)),
		RatePolicy:       new("smtp"),
		Retention:        new(0.0),
		DeadRetention:    new(6.0),
	}
	// The cluster keeps the quota, the tags and the SQS settings if a request omits them.
	fake.RequireAllFields(t, want, "max_tasks", "max_bytes", "default_quota", "sqs", "keep_sqs", "paused", "tags", "remove_tags")

	stored := queueOf(&queuespb.Queue{Queue: "mail", Settings: want})
	if got := stored.proto(stored.Name); !proto.Equal(got, want) {
		t.Errorf("got %v, want %v", got, want)
	}
}

func TestTraceContextIsAddedToCopyOfTasks(t *testing.T) {
	tasks := []NewTask{{}, {Options: EnqueueOptions{TraceContext: map[string]string{"traceparent": "own"}}}}
	traced := withTraceContext(tasks, map[string]string{"traceparent": "default"})

	for i, want := range []string{"default", "own"} {
		if got := traced[i].Options.TraceContext["traceparent"]; got != want {
			t.Errorf("task %d: got the traceparent %q, want %q", i, got, want)
		}
	}
	if got := tasks[0].Options.TraceContext; got != nil {
		t.Errorf("the caller's task got the trace context %v", got)
	}
}
