package main

import (
	"context"
	"log/slog"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/queues"
)

const (
	mailQueue    = "signup-mail"
	welcomeTask  = "welcome"
	firstBackoff = 10 * time.Minute // doubles with each failure, up to an hour
)

// A mailer sends mail. A task runs at least once, so a mailer may be asked to send the same mail again.
type mailer interface {
	Send(ctx context.Context, to, subject string) error
}

// logMailer logs mail instead of sending it.
type logMailer struct{}

func (logMailer) Send(ctx context.Context, to, subject string) error {
	slog.InfoContext(ctx, "mail", "to", to, "subject", subject)
	return nil
}

// welcome is the payload of a welcomeTask.
type welcome struct {
	To string `json:"to"`
}

func enqueueWelcome(ctx context.Context, c *client.Client, to string) error {
	opts := &queues.EnqueueOptions{MaxAttempts: 10, Backoff: &queues.Backoff{Initial: new(firstBackoff)}}
	_, err := c.Queues().EnqueueJSON(ctx, mailQueue, welcomeTask, welcome{To: to}, opts)
	return err
}

func newWorker(c *client.Client, m mailer) *queues.Worker {
	w := c.Queues().NewWorker([]string{mailQueue}, nil)
	w.Handle(welcomeTask, queues.JSON(func(ctx context.Context, _ *queues.Task, payload welcome) error {
		return m.Send(ctx, payload.To, "Welcome!") // an error retries the task
	}))
	return w
}
