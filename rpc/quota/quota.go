// Package quota limits the bytes that a container of bulk data stores, such as a space of files or a project of activity events.
//
// A container is spread over shards, so no single command can enforce its quota. Instead, each node measures the usage now and
// then, and adds what it has admitted since. Writes through several nodes at once can therefore exceed a quota by what the other
// nodes admit between two measurements.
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

// The quotas of new containers in bytes, and the largest one that can be set.
const (
	DefaultInCluster = 20 << 30
	DefaultInBucket  = 1 << 40
	Max              = 1 << 60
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

// Check validates the field quota_bytes of a request, which may be absent. It returns an error with the code fsm.Invalid, or an
// fsm.ErrTooNew during an upgrade.
func Check(n serve.Node, bytes *int64) error {
	switch {
	case bytes == nil:
		return nil
	case *bytes < 0 || *bytes > Max:
		return serve.Invalidf("quota_bytes is %d: use a number of bytes up to %d, or 0 for no limit", *bytes, Max)
	case !serve.AllHaveLevel(n, fsm.IsolationLevel):
		return fmt.Errorf("%w: quota_bytes", fsm.ErrTooNew)
	}
	return nil
}

// Usage is what a container stores, in bytes.
type Usage struct {
	Used int64
	// PendingDeletion was deleted, but is still on the disks or in the bucket.
	PendingDeletion int64
}

// Container describes a container for Tracker.Reserve.
type Container struct {
	// ID identifies it within its Tracker.
	ID string
	// Kind is a noun for error messages, such as "project".
	Kind string
	// Quota is in bytes; 0 means no limit.
	Quota int64
	// Measure asks the shards for its usage.
	Measure func(context.Context) (Usage, error)
}

// Deleted data must not count against the quota itself, or deleting would not make room. So there is a second limit on all stored
// bytes, which is this many times the quota. Public clients reach theirs first, and so cannot block clients with a key.
const publicStoredFactor, storedFactor = 2, 3

// ExceededError means that a write was rejected before any of it was stored. It wraps an error with the code fsm.Exhausted.
type ExceededError struct{ error }

// Unwrap is for package errors.
func (e ExceededError) Unwrap() error { return e.error }

const (
	// A node admits writes on a measurement up to maxAge old. It rejects them only on one younger than rejectionAge, so that a
	// deletion helps soon.
	maxAge, rejectionAge = 10 * time.Second, 250 * time.Millisecond
	// restFactor keeps the measurements of a large container that is full from taking more than a small part of the time.
	restFactor = 20
	// measureTimeout is short, because a shard without a leader must not stop the writes to the others.
	measureTimeout = 2 * time.Second
	// forgetAfter is how long a node remembers a container without writes.
	forgetAfter = time.Hour
)

// Tracker has the usage of the containers of one data type to which this node has lately written. The zero value is ready to use,
// and it is safe for concurrent use.
type Tracker struct {
	measuring singleflight.Group

	mu    sync.Mutex
	known map[string]*estimate
}

// estimate is what a node knows of a container. Sizes are bytes.
type estimate struct {
	Usage
	// inFlight is the part of Used that the shards may not know yet. reserved is the sum of all reservations so far.
	inFlight, reserved int64

	measuredAt  time.Time
	measureTime time.Duration
	isMeasuring bool
}

// Reserve counts bytes against the quota of a container, or returns an ExceededError. The caller must call done when the shards
// have the bytes, or never will.
func (t *Tracker) Reserve(ctx context.Context, c Container, bytes int64) (done func(), _ error) {
	if c.Quota == 0 || bytes <= 0 {
		return func() {}, nil
	}

	e, isDue := t.lookUp(c.ID)
	if isDue {
		t.measure(ctx, c, e)
	}

	isPublic := serve.IsPublic(ctx)
	err := t.take(c, e, bytes, isPublic)
	if err != nil && t.mayMeasureAgain(e) {
		t.measure(ctx, c, e)
		err = t.take(c, e, bytes, isPublic)
	}
	if err != nil {
		return nil, err
	}

	return func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		e.inFlight -= bytes
	}, nil
}

// lookUp returns the estimate for a container, and whether the caller must wait for a measurement.
func (t *Tracker) lookUp(id string) (_ *estimate, isDue bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	e := t.known[id]
	if e == nil {
		if t.known == nil {
			t.known = make(map[string]*estimate)
		}

		maps.DeleteFunc(t.known, func(_ string, old *estimate) bool {
			return !old.measuredAt.IsZero() && time.Since(old.measuredAt) > forgetAfter
		})

		e = &estimate{}
		t.known[id] = e
	}

	// While one write waits for a routine measurement, the others go on with the previous one.
	return e, e.measuredAt.IsZero() || (!e.isMeasuring && time.Since(e.measuredAt) >= maxAge)
}

func (t *Tracker) mayMeasureAgain(e *estimate) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return time.Since(e.measuredAt) >= max(rejectionAge, restFactor*e.measureTime)
}

func (t *Tracker) take(c Container, e *estimate, bytes int64, isPublic bool) error {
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

	e.Used += bytes
	e.inFlight += bytes
	e.reserved += bytes
	return nil
}

// measure updates an estimate. If a shard fails, the previous figure stays in use.
func (t *Tracker) measure(ctx context.Context, c Container, e *estimate) {
	_, _, _ = t.measuring.Do(c.ID, func() (any, error) { // the function returns nothing
		t.mu.Lock()
		e.isMeasuring = true
		settled := e.reserved - e.inFlight
		t.mu.Unlock()

		// Other writes wait for the result, so it must not depend on this one.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), measureTimeout)
		defer cancel()
		began := time.Now()
		usage, err := c.Measure(ctx)

		t.mu.Lock()
		defer t.mu.Unlock()
		e.isMeasuring = false
		e.measuredAt = time.Now()
		if err == nil {
			// The result may lack the reservations that were not settled when the measurement began.
			usage.Used += e.reserved - settled
			e.Usage = usage
			e.measureTime = time.Since(began)
		}
		return nil, nil
	})
}
