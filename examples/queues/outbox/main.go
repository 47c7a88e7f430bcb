// Outbox enqueues a task if and only if a PostgreSQL transaction commits. The transaction writes the task to a table,
// and a relay moves it from there to Holdfast.
//
//	export DATABASE_URL=postgres://localhost/shop
//	go run . signup ann@example.com
//	go run . relay
package main

import (
	"cmp"
	"context"
	"errors"
	"log"
	"log/slog"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/queues"
)

const schema = `
CREATE TABLE IF NOT EXISTS users (email text PRIMARY KEY);
CREATE TABLE IF NOT EXISTS outbox (
	id      bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY,
	key     uuid   NOT NULL DEFAULT gen_random_uuid(),
	queue   text   NOT NULL,
	type    text   NOT NULL,
	payload jsonb  NOT NULL,
	error   text -- why Holdfast rejected the task
)`

func main() {
	if err := run(os.Args[1:]); err != nil {
		log.Fatal(err)
	}
}

func run(args []string) error {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()

	db, err := pgxpool.New(ctx, os.Getenv("DATABASE_URL"))
	if err != nil {
		return err
	}
	defer db.Close()

	if _, err := db.Exec(ctx, schema); err != nil {
		return err
	}

	switch {
	case len(args) == 2 && args[0] == "signup":
		return signUp(ctx, db, args[1])
	case len(args) == 1 && args[0] == "relay":
		return relay(ctx, db)
	}
	return errors.New("usage: outbox signup EMAIL | outbox relay")
}

// signUp atomically stores a user and the task for the welcome mail. It works while Holdfast is down.
func signUp(ctx context.Context, db *pgxpool.Pool, email string) error {
	return pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error {
		_, err := tx.Exec(ctx, `INSERT INTO outbox (queue, type, payload) VALUES ('mail', 'welcome', $1)`, map[string]string{"to": email})
		if err != nil {
			return err
		}
		_, err = tx.Exec(ctx, `INSERT INTO users (email) VALUES ($1)`, email)
		return err
	})
}

// relay moves tasks to Holdfast until ctx is canceled. Several relays may run at the same time.
func relay(ctx context.Context, db *pgxpool.Pool) error {
	c, err := client.Dial(ctx, client.Config{Addrs: []string{cmp.Or(os.Getenv("HOLDFAST_ADDR"), "127.0.0.1:7400")}})
	if err != nil {
		return err
	}
	defer c.Close()

	for ctx.Err() == nil {
		err := pgx.BeginFunc(ctx, db, func(tx pgx.Tx) error { return moveOne(ctx, tx, c.Queues()) })
		if err == nil || ctx.Err() != nil {
			continue
		}
		if !errors.Is(err, pgx.ErrNoRows) {
			slog.Warn("cannot relay a task, retrying", "error", err)
		}
		time.Sleep(250 * time.Millisecond)
	}

	return nil
}

// moveOne enqueues the oldest row and deletes it. After a crash between these steps, the row is sent again. Holdfast then rejects
// it as a duplicate, because it remembers the unique key for a day, even if the task has completed.
func moveOne(ctx context.Context, tx pgx.Tx, q *queues.Service) error {
	var id int64
	var queue, taskType string
	var payload []byte
	opts := &queues.EnqueueOptions{UniqueWindow: 24 * time.Hour}
	err := tx.QueryRow(ctx, `
		SELECT id, key::text, queue, type, payload FROM outbox
		WHERE error IS NULL ORDER BY id LIMIT 1 FOR UPDATE SKIP LOCKED`,
	).Scan(&id, &opts.UniqueKey, &queue, &taskType, &payload)
	if err != nil {
		return err
	}

	switch _, err = q.Enqueue(ctx, queue, taskType, payload, opts); {
	case err == nil || errors.Is(err, queues.ErrDuplicate):
		_, err = tx.Exec(ctx, `DELETE FROM outbox WHERE id = $1`, id)
	case errors.Is(err, client.ErrInvalid): // mark the row as failed, so that it does not block later rows
		slog.Error("task rejected", "row", id, "error", err)
		_, err = tx.Exec(ctx, `UPDATE outbox SET error = $2 WHERE id = $1`, id, err.Error())
	}
	return err
}
