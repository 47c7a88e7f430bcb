package queues

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Handler runs a task. If it returns nil, the task is completed with t.Result and t.FollowUps. An error or a panic uses
// up an attempt; see also [Permanent], [RetryAfter] and [Postpone].
//
// The handler should return when ctx ends. context.Cause then returns ErrCancelled, ErrLeaseLost, ErrStopped, or
// context.DeadlineExceeded for the task's timeout.
type Handler func(ctx context.Context, t *Task) error

// Middleware wraps a handler, for example for metrics or tracing.
type Middleware func(next Handler) Handler

// ErrStopped means that the worker is stopping and WorkerOptions.StopTimeout has passed. It also matches client.ErrUnavailable.
var ErrStopped = fmt.Errorf("%w: the worker has stopped", conn.ErrUnavailable)

// JSON returns a handler that decodes the payload for h. It is the counterpart of [Service.EnqueueJSON]. A payload that cannot be
// decoded is a permanent failure.
func JSON[T any](h func(ctx context.Context, t *Task, payload T) error) Handler {
	return func(ctx context.Context, t *Task) error {
		var payload T
		if err := json.Unmarshal(t.Payload, &payload); err != nil {
			return Permanent(fmt.Errorf("decode the payload: %w", err))
		}
		return h(ctx, t, payload)
	}
}

// Postpone returns an error with which a handler asks to run again after d, without using up an attempt.
func Postpone(d time.Duration) error { return postponed(max(d, 0)) }

// postponed is the outcome that releases a task for the given delay without using up an attempt.
type postponed time.Duration

func (p postponed) Error() string { return "postponed by " + time.Duration(p).String() }

// WorkerOptions has the optional settings of a [Worker].
type WorkerOptions struct {
	// StrictOrder serves a queue only while the queues before it are empty or unavailable. By default, the queues are served
	// round-robin.
	StrictOrder bool
	// Concurrency is the number of handlers that run at the same time. The default is 10.
	Concurrency int
	// Lease is how long the tasks of a crashed worker stay leased. The worker renews a lease each time a third of it
	// has passed, so handlers may run longer. The default is 30 seconds.
	Lease time.Duration
	// StopTimeout is the grace period for running handlers after the context of Run is done. The default is 10 seconds. With 0,
	// they are cancelled immediately.
	StopTimeout *time.Duration
	// Labels describe the worker. The worker leases a task only if its labels satisfy the task's EnqueueOptions.Requires.
	Labels map[string]string
	// Schedules are periodic tasks, by name, that Run stores with PutSchedule. Any number of workers may declare the same schedules.
	// Schedules remain in the cluster until DeleteSchedule is called. Their queue defaults to the worker's first queue. Schedule
	// names are global: Run returns an error if a name is already used by a schedule for a different queue.
	Schedules map[string]ScheduleConfig
	// ID appears in the timelines of tasks. The default is host name and process id.
	ID string
	// Logger defaults to slog.Default(). Payloads and handler errors are never logged; see Task.Error for the errors.
	Logger *slog.Logger
}

// Worker leases tasks and runs their handlers. Create it with [Service.NewWorker], and register handlers and middleware before
// calling Run or RunOne.
type Worker struct {
	service        *Service
	queues         []string
	opts           WorkerOptions
	handlers       map[string]Handler
	defaultHandler Handler
	middleware     []Middleware
}

// NewWorker returns a worker for one or more queues. It has no handlers yet, and does not call the cluster until it runs.
func (s *Service) NewWorker(queues []string, opts *WorkerOptions) *Worker {
	o := orZero(opts)
	o.Concurrency = cmp.Or(o.Concurrency, 10)
	o.Lease = cmp.Or(o.Lease, 30*time.Second)
	o.StopTimeout = cmp.Or(o.StopTimeout, new(10*time.Second))
	o.Logger = cmp.Or(o.Logger, slog.Default())

	if o.ID == "" {
		host, _ := os.Hostname() // the id is only informational
		o.ID = fmt.Sprintf("%s:%d", host, os.Getpid())
	}
	return &Worker{service: s, queues: slices.Clone(queues), opts: o, handlers: make(map[string]Handler)}
}

// Queues returns the names of the worker's queues.
func (w *Worker) Queues() []string { return slices.Clone(w.queues) }

// Handle registers the handler of a type. It panics if h is nil or the type has a handler already.
func (w *Worker) Handle(taskType string, h Handler) {
	if h == nil || w.handlers[taskType] != nil {
		panic(fmt.Sprintf("queues: nil or second handler for type %q", taskType))
	}
	w.handlers[taskType] = h
}

// HandleDefault registers the handler of all other types. Without it, the worker leaves such tasks to other workers.
func (w *Worker) HandleDefault(h Handler) { w.defaultHandler = h }

// Use adds middleware to all handlers. The first one is the outermost.
func (w *Worker) Use(m ...Middleware) { w.middleware = append(w.middleware, m...) }

// The phases of a shutdown after StopTimeout has passed.
const (
	handlerGracePeriod = 2 * time.Second // for cancelled handlers to return
	reportGracePeriod  = 5 * time.Second // for the last calls to the cluster
)

// run is the state of one call of Worker.Run or Worker.RunOne.
type run struct {
	service *Service
	opts    WorkerOptions
	handler Handler
	types   []string // task types to lease; nil means all

	// A shutdown cancels these contexts in order. Each comment says what continues until that context is canceled.
	leasingCtx context.Context // the worker takes new tasks
	handlerCtx context.Context // handlers may keep running
	awaitCtx   context.Context // the worker waits for handlers to return
	reportCtx  context.Context // the worker calls the cluster

	stopLeasing context.CancelFunc // cancels leasingCtx
	wg          sync.WaitGroup
	fatalErr    atomic.Pointer[error]
	abandoned   atomic.Int64 // handlers that did not return
	hung        atomic.Int64 // handlers whose context ended more than hungTimeout ago
	running     sync.Map     // task id → *atomic.Bool for each running handler; true if it is ignoring cancellation
}

// Run processes tasks until ctx is done, and keeps retrying during cluster outages. It returns early only if the configuration is
// invalid, if the client is closed, or if every concurrency slot is occupied by a handler that has ignored the cancellation of its
// context for a minute.
//
// When ctx is done, Run stops leasing tasks and waits for the running handlers. After StopTimeout it cancels them and releases
// their tasks without using up an attempt. It returns at most 7 seconds later. The result is nil unless a handler ignores its
// context and is still running. That handler's task is released too, so the process should exit.
func (w *Worker) Run(ctx context.Context) error {
	return w.supervise(ctx, func(r *run) {
		for name, config := range w.opts.Schedules {
			config.Task.Queue = cmp.Or(config.Task.Queue, w.queues[0])
			r.wg.Go(func() { r.putSchedule(name, config) })
		}

		slots := newSlots(w.opts.Concurrency, len(w.queues), w.opts.StrictOrder)
		for i, name := range w.queues {
			r.wg.Go(func() { r.fetch(name, slots.queues[i]) })
		}
	})
}

// RunOne runs at most one task, and returns it as it is stored afterwards. It does not wait for a task: if none of the worker's
// queues has a ready task that the worker can handle, it returns nil, nil. It tries the queues in order, and does not store
// WorkerOptions.Schedules.
//
// The task runs as it does in [Worker.Run], with the same middleware, heartbeats, panic recovery and reaction to the end of ctx. A
// handler that fails is not an error of RunOne: check the task's State, Attempt, Result and Error. An error does not imply that no
// task has run, because reading the task afterwards can fail too, for example if its queue does not retain finished tasks.
func (w *Worker) RunOne(ctx context.Context) (*Task, error) {
	var id string
	err := w.supervise(ctx, func(r *run) {
		r.opts.Concurrency = 1 // so that a single hung handler stops the run
		r.wg.Go(func() {
			defer r.stopLeasing()

			var err error
			if id, err = r.runOne(w.queues); err != nil {
				r.abort(err)
			}
		})
	})
	if err != nil {
		return nil, err
	}

	if id == "" {
		return nil, nil
	}
	return w.service.Get(ctx, id)
}

// supervise creates a run and calls start, which adds goroutines to run.wg. Once the run stops leasing, supervise shuts it down and
// waits for those goroutines.
func (w *Worker) supervise(ctx context.Context, start func(*run)) error {
	if err := w.validate(); err != nil {
		return err
	}

	r := &run{service: w.service, opts: w.opts, handler: w.route}
	for _, m := range slices.Backward(w.middleware) {
		r.handler = m(r.handler)
	}
	if w.defaultHandler == nil {
		r.types = slices.Sorted(maps.Keys(w.handlers))
	}

	var cancelHandlers, abandonHandlers, cancelCalls context.CancelCauseFunc
	r.reportCtx, cancelCalls = context.WithCancelCause(context.WithoutCancel(ctx))
	defer cancelCalls(nil)
	r.awaitCtx, abandonHandlers = context.WithCancelCause(r.reportCtx)
	r.handlerCtx, cancelHandlers = context.WithCancelCause(r.awaitCtx)
	r.leasingCtx, r.stopLeasing = context.WithCancel(ctx)
	defer r.stopLeasing()

	start(r)
	select {
	case <-r.leasingCtx.Done():
	case <-w.service.c.Done():
		r.abort(conn.ErrClosed)
	}

	// Shut down in phases: cancel the handlers, stop waiting for them, and finally cancel the remaining calls to the cluster.
	timeout := min(*w.opts.StopTimeout, 365*24*time.Hour) // the sums must not overflow
	defer time.AfterFunc(timeout, func() { cancelHandlers(ErrStopped) }).Stop()
	defer time.AfterFunc(timeout+handlerGracePeriod, func() { abandonHandlers(ErrStopped) }).Stop()
	defer time.AfterFunc(timeout+handlerGracePeriod+reportGracePeriod, func() { cancelCalls(ErrStopped) }).Stop()
	r.wg.Wait()

	if err := r.fatalErr.Load(); err != nil {
		return *err
	}
	if n := r.abandoned.Load(); n > 0 {
		return fmt.Errorf("%w, but %d of its handlers ignore their context and are still running", ErrStopped, n)
	}
	return nil
}

func (w *Worker) validate() error {
	switch {
	case len(w.queues) == 0:
		return fmt.Errorf("%w: the worker has no queues", conn.ErrInvalid)
	case len(w.handlers) == 0 && w.defaultHandler == nil:
		return fmt.Errorf("%w: the worker has no handlers; call Handle before Run", conn.ErrInvalid)
	case w.opts.Concurrency < 0:
		return fmt.Errorf("%w: the worker's concurrency is negative", conn.ErrInvalid)
	case *w.opts.StopTimeout < 0:
		return fmt.Errorf("%w: the worker's stop timeout is negative", conn.ErrInvalid)
	case w.opts.Lease < time.Second || w.opts.Lease > 24*time.Hour:
		return fmt.Errorf("%w: the worker's lease is %v, it must be from 1 second to 24 hours", conn.ErrInvalid, w.opts.Lease)
	}
	return nil
}

func (w *Worker) route(ctx context.Context, t *Task) error {
	if h := w.handlers[t.Type]; h != nil {
		return h(ctx, t)
	}
	return w.defaultHandler(ctx, t)
}

// abort stops the worker because of a fatal error. Run returns the first error passed to abort.
func (r *run) abort(err error) {
	r.fatalErr.CompareAndSwap(nil, &err)
	r.stopLeasing()
}

// putSchedule stores one of WorkerOptions.Schedules, retrying until it succeeds or the worker stops.
func (r *run) putSchedule(name string, config ScheduleConfig) {
	for failures := 0; ; failures++ {
		_, err := r.service.PutSchedule(r.leasingCtx, name, config, &PutScheduleOptions{KeepQueue: true})
		switch {
		case err == nil || r.leasingCtx.Err() != nil:
			return
		case isNonRetryable(err), errors.Is(err, conn.ErrConflict):
			r.abort(fmt.Errorf("schedule %q: %w", name, err))
			return
		case failures == 0:
			r.opts.Logger.Warn("cannot store a schedule, retrying", "schedule", name, "error", err)
		}
		_ = sleep.For(r.leasingCtx, backoff(failures, maxErrorBackoff))
	}
}
