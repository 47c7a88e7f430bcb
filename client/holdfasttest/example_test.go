package holdfasttest_test

import (
	"context"
	"errors"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// An example has no testing.T, so this one consists of tests. In your package, their names begin with Test.
func Example() {}

func idleSessionEnds(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	c := cluster.Client()

	tokens, err := c.Sessions().Create(t.Context(), "ann", &sessions.CreateOptions{IdleTimeout: time.Hour})
	if err != nil {
		t.Fatal(err)
	}

	cluster.Advance(time.Hour)
	if v, err := c.Sessions().Validate(t.Context(), tokens.Token, nil); err != nil || v.Valid {
		t.Errorf("got %+v and error %v, want an invalid token", v, err)
	}
}

func failedTaskIsRetried(t *testing.T) {
	cluster := holdfasttest.Start(t, 1)
	c := cluster.Client()

	worker := c.Queues().NewWorker([]string{"mail"}, nil)
	worker.Handle("welcome", func(_ context.Context, task *queues.Task) error {
		if task.Attempt == 1 {
			return errors.New("the mail server is down")
		}
		return nil
	})

	if _, err := c.Queues().Enqueue(t.Context(), "mail", "welcome", []byte("ann"), nil); err != nil {
		t.Fatal(err)
	}
	cluster.RequireEnqueued(t, "mail", "welcome", &holdfasttest.TaskOptions{Payload: []byte("ann")})

	cluster.WorkOne(t, worker)
	cluster.Advance(time.Minute)
	if task := cluster.WorkOne(t, worker); task.State != queues.Completed {
		t.Errorf("the task is %s after its second attempt, want completed", task.State)
	}
}

func serviceSurvivesLossOfNode(t *testing.T) {
	cluster := holdfasttest.Start(t, 3)
	cluster.StopNode(0)

	if _, err := cluster.Client().Counters().Add(t.Context(), "visits", 1, nil); err != nil {
		t.Errorf("Add failed with two of three nodes running: %v", err)
	}
}
