package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	notificationspb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/client/notifications"
	"github.com/holdfastdb/holdfast/internal/load"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// notifier sends webhooks through Holdfast to a sink in this process.
type notifier struct {
	api      *notifications.Service
	users    []string
	serial   atomic.Int64
	received atomic.Int64
	waiting  sync.Map // message body -> channel that is closed when the message arrives
}

// ServeHTTP implements the webhook sink. It counts each message, and wakes the caller that is waiting for it, if any.
func (n *notifier) ServeHTTP(w http.ResponseWriter, r *http.Request) {
	var m struct{ Body string }
	if err := json.NewDecoder(r.Body).Decode(&m); err != nil {
		http.Error(w, err.Error(), http.StatusBadRequest)
		return
	}

	n.received.Add(1)
	if arrived, ok := n.waiting.LoadAndDelete(m.Body); ok {
		close(arrived.(chan struct{}))
	}
}

// work returns a workload that sends a notification with the given priority and waits until the sink has received it.
func (n *notifier) work(priority uint32) load.OpFunc {
	return func(ctx context.Context, _, key int) error {
		text := strconv.FormatInt(n.serial.Add(1), 10)
		arrived := make(chan struct{})
		n.waiting.Store(text, arrived)
		defer n.waiting.Delete(text)

		opts := &notifications.SendOptions{Priority: priority, Variables: map[string]string{"text": text}}
		if _, err := n.api.Send(ctx, "hook", n.users[key:key+1], opts); err != nil {
			return err
		}

		select {
		case <-arrived:
			return nil
		case <-time.After(taskTimeout):
			return fmt.Errorf("a notification did not arrive within %v", taskTimeout)
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// awaitOutcomes returns an error if deliveries of a template are still pending after a second. If Holdfast fell behind in
// storing delivery outcomes, the measured rate would overstate what it can sustain.
func (n *notifier) awaitOutcomes(ctx context.Context, template string) error {
	const timeout = time.Second
	for begin := time.Now(); ; {
		stats, err := n.api.GetTemplateStats(ctx, template, nil)
		if err != nil {
			return err
		}

		var pending uint32
		for _, day := range stats.Days {
			pending += day.Deliveries[0].Pending
		}

		if pending == 0 {
			return nil
		}
		if time.Since(begin) > timeout {
			return fmt.Errorf("%d deliveries have no stored outcome %v after the last one arrived", pending, timeout)
		}
		if err := sleep.For(ctx, 10*time.Millisecond); err != nil {
			return err
		}
	}
}

// measureNotifications compares webhook delivery with the lifecycle of a queue task, and email delivery with Postfix. It then
// measures latency during a bulk send.
func (s *settings) measureNotifications(ctx context.Context) error {
	h, err := startHoldfast(ctx, s.dir, s.shards)
	if err != nil {
		return err
	}
	defer h.close()

	n := &notifier{api: h.client.Notifications(), users: h.names}
	l, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return err
	}
	sink := &http.Server{Handler: n, ReadHeaderTimeout: time.Minute}
	var serving sync.WaitGroup
	defer serving.Wait()
	defer sink.Close()
	serving.Go(func() { _ = sink.Serve(l) }) // returns on Close

	_, providerErr := n.api.PutProvider(ctx, &notificationspb.Provider{Name: "hook", Kind: "webhook", Url: "http://" + l.Addr().String()})
	_, err = n.api.PutTemplate(ctx, "hook", notifications.TemplateConfig{
		Channels: []notifications.Channel{notifications.Webhook}, Content: []notifications.Content{{Title: "Hello", Body: "{{.text}}"}},
	})
	if err := errors.Join(providerErr, err); err != nil {
		return err
	}

	var b strings.Builder
	fmt.Fprintf(&b, "| workload, %d clients | system | ops/s | p50 | p99 | errors | Holdfast vs. baseline |\n|%s\n", manyCallers, strings.Repeat(" --- |", 7))

	var tasks lifecycles
	queue := h.queue("tasks")
	err = withWorkers(ctx, tasks.handle, func(ctx context.Context) error {
		return s.compare(ctx, &b, trial{"task lifecycle", "queue", 1, tasks.work(queue)}, trial{"send to webhook delivery", "holdfast", manyKeys, n.work(3)})
	}, queue)
	if err == nil {
		err = n.awaitOutcomes(ctx, "hook")
	}

	for _, measure := range []func(context.Context, *holdfastPeer, *notifier) (string, error){s.measureMail, s.measureDuringBulkSend} {
		var text string
		if err == nil {
			text, err = measure(ctx, h, n)
		}
		fmt.Fprintf(&b, "\n%s\n", text)
	}
	if err != nil {
		return err
	}

	fmt.Fprintf(&b, "\n%s; medians of %d × %v; Holdfast with %d shards.\n", s.origin, s.rounds, s.duration, s.shards)
	fmt.Print("\n", b.String())
	if s.out != "" {
		return writeSection(s.out, "notifications", b.String())
	}
	return nil
}

// measureDuringBulkSend measures the latency of rate-limit checks and critical notifications during a send to a million users.
func (s *settings) measureDuringBulkSend(ctx context.Context, h *holdfastPeer, n *notifier) (string, error) {
	const perJob = 100_000 // the maximum number of recipients in one send
	for first := 0; first < manyKeys; first += perJob {
		opts := &notifications.SendOptions{Priority: 1, Variables: map[string]string{"text": "bulk"}}
		if _, err := n.api.Send(ctx, "hook", n.users[first:first+perJob], opts); err != nil {
			return "", err
		}
	}

	begin := time.Now()
	before := n.received.Load()
	length := time.Duration(s.rounds) * s.duration

	var checks, critical load.Result
	var g errgroup.Group
	g.Go(func() error {
		checks = load.Workload{Concurrency: 64, Keys: fewKeys, Warmup: s.warmup, Duration: length, PerSecond: 1000}.Run(ctx, h.check)
		return checks.SampleError
	})

	g.Go(func() error {
		critical = load.Workload{Concurrency: 64, Keys: manyKeys, Warmup: s.warmup, Duration: length, PerSecond: 20}.Run(ctx, n.work(5))
		return critical.SampleError
	})

	if err := g.Wait(); err != nil {
		return "", err
	}

	sent := n.received.Load() - before
	if sent >= manyKeys {
		return "", errors.New("the bulk send ended before the measurement did: use a shorter -duration")
	}

	return fmt.Sprintf("In the first %v of a send to a million users, %.0f webhooks/s arrive. Concurrent rate-limit checks (1,000/s) have p50 %s and p99 %s, and "+
		"priority 5 notifications (20/s) have an end-to-end latency of p50 %s and p99 %s.",
		length, float64(sent)/time.Since(begin).Seconds(), formatLatency(checks.P50), formatLatency(checks.P99), formatLatency(critical.P50), formatLatency(critical.P99)), nil
}
