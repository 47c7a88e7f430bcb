// Package quota limits the bytes that a container of bulk data stores, such as a file space or an activity project.
//
// A container spans several shards, so no single command can enforce its quota. Instead, each node periodically measures the usage,
// and adds the writes that it has admitted since. The quota is therefore a soft limit: concurrent writes through several nodes can
// exceed it by the amount that the other nodes admit between two measurements.
package quota

import (
	"context"
	"fmt"
	"maps"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// The default quotas of new containers and the maximum quota, in bytes.
const (
	DefaultInCluster = 20 << 30
	DefaultInBucket  = 1 << 40
	MaxBytes         = 1 << 60
)

// Default returns the quota of a new container in bytes.
func Default(hasBucket bool) int64 {
	if hasBucket {
		return DefaultInBucket
	}
	return DefaultInCluster
}

// Initial returns the quota to store with a new container. It returns nil until all nodes can enforce one.
func Initial(n serve.Node, hasBucket bool) *int64 {
	if !serve.AllHaveLevel(n, fsm.IsolationLevel) {
		return nil
	}
	return new(Default(hasBucket))
}

// Check validates a request's optional quota_bytes field. It returns an error with the code fsm.Invalid, or fsm.ErrTooNew during a
// rolling upgrade.
func Check(n serve.Node, bytes *int64) error {
	switch {
	case bytes == nil:
		return nil
	case *bytes < 0 || *bytes > MaxBytes:
		return serve.Invalidf("quota_bytes is %d: use a number of bytes up to %d, or 0 for no limit", *bytes, MaxBytes)
	case !serve.AllHaveLevel(n, fsm.IsolationLevel):
		return fmt.Errorf("%w: quota_bytes", fsm.ErrTooNew)
	}
	return nil
}

// Usage is what a container stores, in bytes.
type Usage struct {
	Used int64
	// PendingDeletion is data that was deleted, but is still on disk or in the bucket.
	PendingDeletion int64
}

// Container describes a container for Tracker.Reserve.
type Container struct {
	// ID identifies the container within its Tracker.
	ID string
	// Kind is a noun for error messages, such as "project".
	Kind string
	// Quota is in bytes; 0 means no limit.
	Quota int64
	// Measure queries the shards for the container's usage.
	Measure func(context.Context) (Usage, error)
}

// Deleted data does not count against the quota, so that a deletion frees quota immediately. A second limit, storedFactor times the
// quota, covers all stored bytes including pending deletions. Public clients have the lower publicStoredFactor, so that they cannot
// block clients with an API key.
const publicStoredFactor, storedFactor = 2, 3

// ExceededError means that a write was rejected before any of it was stored. It wraps an error with the code fsm.Exhausted.
type ExceededError struct{ error }

// Unwrap returns the underlying error.
func (e ExceededError) Unwrap() error { return e.error }

const (
	// A node admits writes based on a measurement up to maxAge old. Before rejecting a write, it refreshes a measurement older than
	// maxAgeToReject, so that deletions take effect quickly.
	maxAge, maxAgeToReject = 10 * time.Second, 250 * time.Millisecond
	// refreshIntervalFactor throttles measurements of a large container that is full: the interval between two of them is at least this
	// multiple of the time that the last one took.
	refreshIntervalFactor = 20
	// measureTimeout is short, because a shard without a leader must not block writes to the other shards.
	measureTimeout = 2 * time.Second
	// evictAfter is the idle time after which a container's estimate may be evicted.
	evictAfter = time.Hour
)

// Tracker estimates the usage of the containers of one data type that this node has recently written to. The zero value is ready to
// use, and it is safe for concurrent use.
type Tracker struct {
	measuring singleflight.Group

	mu        sync.Mutex
	estimates map[string]*estimate
}

// estimate is this node's view of a container's usage, in bytes.
type estimate struct {
	Usage
	// inFlight is the part of Used that belongs to unfinished writes. reserved is the running total of all reservations.
	inFlight, reserved int64

	measuredAt      time.Time
	measureDuration time.Duration
	isMeasuring     bool
}

// Reserve counts bytes against the quota of a container, or returns an ExceededError. The caller must call done once the write has
// been committed or has failed.
func (t *Tracker) Reserve(ctx context.Context, c Container, bytes int64) (done func(), _ error) {
	return t.reserve(ctx, c, bytes, bytes)
}

// CheckRoom returns an ExceededError if bytes do not fit into the quota of a container now. It reserves nothing.
func (t *Tracker) CheckRoom(ctx context.Context, c Container, bytes int64) error {
	_, err := t.reserve(ctx, c, bytes, 0)
	return err
}

// reserve checks that bytes fit into the quota, and counts charged of them against it.
func (t *Tracker) reserve(ctx context.Context, c Container, bytes, charged int64) (done func(), _ error) {
	if c.Quota == 0 || bytes <= 0 {
		return func() {}, nil
	}

	e, needsMeasurement := t.lookUp(c.ID)
	if needsMeasurement {
		t.measure(ctx, c, e)
	}

	isPublic := serve.IsPublic(ctx)
	err := t.admit(c, e, bytes, charged, isPublic)
	if err != nil && t.mayMeasureAgain(e) {
		t.measure(ctx, c, e)
		err = t.admit(c, e, bytes, charged, isPublic)
	}
	if err != nil {
		return nil, err
	}

	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		e.inFlight -= charged
	}, nil
}

// lookUp returns the estimate for a container, and whether the caller must wait for a measurement.
func (t *Tracker) lookUp(id string) (_ *estimate, needsMeasurement bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	e := t.estimates[id]
	if e == nil {
		if t.estimates == nil {
			t.estimates = make(map[string]*estimate)
		}

		maps.DeleteFunc(t.estimates, func(_ string, old *estimate) bool {
			return !old.measuredAt.IsZero() && time.Since(old.measuredAt) > evictAfter
		})

		e = &estimate{}
		t.estimates[id] = e
	}

	// While one write waits for a periodic refresh, other writes use the previous measurement.
	return e, e.measuredAt.IsZero() || (!e.isMeasuring && time.Since(e.measuredAt) >= maxAge)
}

// mayMeasureAgain reports whether the measurement is old enough to be refreshed before a write is rejected.
func (t *Tracker) mayMeasureAgain(e *estimate) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return time.Since(e.measuredAt) >= max(maxAgeToReject, refreshIntervalFactor*e.measureDuration)
}

// admit adds charged to the estimate, or returns an ExceededError if bytes would exceed the quota or the limit on stored bytes.
func (t *Tracker) admit(c Container, e *estimate, bytes, charged int64, isPublic bool) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	maxStored := storedFactor * c.Quota
	if isPublic {
		maxStored = publicStoredFactor * c.Quota
	}
	switch {
	case e.Used+bytes > c.Quota:
		return ExceededError{fsm.Errorf(fsm.Exhausted, "the %s would exceed its quota with %d more bytes: delete data, or raise its quota_bytes", c.Kind, bytes)}
	case e.Used+e.PendingDeletion+bytes > maxStored:
		return ExceededError{fsm.Errorf(fsm.Exhausted,
			"the %s has too much deleted data that is still stored: wait until that is purged, or raise its quota_bytes", c.Kind)}
	}

	e.Used += charged
	e.inFlight += charged
	e.reserved += charged
	return nil
}

// measure refreshes an estimate. If the measurement fails, the previous value stays in use.
func (t *Tracker) measure(ctx context.Context, c Container, e *estimate) {
	_, _, _ = t.measuring.Do(c.ID, func() (any, error) { // the function always returns nil, nil
		t.mu.Lock()
		e.isMeasuring = true
		settled := e.reserved - e.inFlight
		t.mu.Unlock()

		// Other writes share the result, so cancelling this request must not cancel the measurement.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), measureTimeout)
		defer cancel()
		began := time.Now()
		usage, err := c.Measure(ctx)

		t.mu.Lock()
		defer t.mu.Unlock()
		e.isMeasuring = false
		e.measuredAt = time.Now()
		if err == nil {
			// The measurement may have missed writes that were in flight when it began or were admitted since, so add them.
			usage.Used += e.reserved - settled
			e.Usage = usage
			e.measureDuration = time.Since(began)
		}
		return nil, nil
	})
}
