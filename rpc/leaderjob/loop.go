package leaderjob

import (
	"bytes"
	"cmp"
	"context"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Loop is the body of a Job that visits the keys of a shard, such as file ids, whenever they have work to do.
type Loop struct {
	// An event of the data type TypeID whose body is EventPrefix followed by a key schedules a visit of that key.
	TypeID      uint8
	EventPrefix string
	// Scan calls add for every key that may have work. It runs when the loop starts and after events were missed, has a timeout of
	// serve.RequestTimeout, and is retried if it fails.
	Scan func(ctx context.Context, add func(key string)) error
	// Visit does the work of a key, and returns the delay until the next visit, or NoRequeue. It has no timeout, and never runs
	// concurrently for the same key. If it returns fsm.Moved, the key is left to the leader of the shard that has split off.
	Visit func(ctx context.Context, key string) (time.Duration, error)

	// A failed visit is retried with exponential backoff from MinBackoff to MaxBackoff. The defaults are those of a Queue.
	MinBackoff, MaxBackoff time.Duration
	// OnFailure, if not nil, is called after a failed visit with the number of consecutive failures of the key. It must not block.
	OnFailure func(err error, failures int)
}

// Run runs the loop on the leader's replica. It returns once ctx is done and all visits have returned.
func (l Loop) Run(ctx context.Context, r serve.Replica) {
	visits := NewQueue(ctx, func(_ context.Context, key string) (time.Duration, error) {
		delay, err := l.Visit(ctx, key)
		if ctx.Err() != nil || serve.CodeOf(err) == fsm.Moved {
			return NoRequeue, nil //nolint:nilerr // the key is no longer this leader's work
		}
		return delay, err
	})
	visits.minBackoff = cmp.Or(l.MinBackoff, visits.minBackoff)
	visits.maxBackoff = cmp.Or(l.MaxBackoff, visits.maxBackoff)
	visits.onFailure = l.OnFailure

	scans := NewQueue(ctx, func(ctx context.Context, _ string) (time.Duration, error) { return NoRequeue, l.Scan(ctx, visits.Add) })

	// Watch before the first scan, so that no key falls between the two.
	stop := WatchEvents(r, l.TypeID, func() { scans.Add("") }, func(body []byte) {
		if key, ok := bytes.CutPrefix(body, []byte(l.EventPrefix)); ok {
			visits.Add(string(key))
		}
	})
	defer stop()

	scans.Add("")
	scans.Wait()
	visits.Wait()
}

// WatchEvents calls onEvent with the body of each event of a data type that r applies from now on, and onMissed whenever events
// were missed, as in a split. Neither may block.
func WatchEvents(r serve.Replica, typeID uint8, onMissed func(), onEvent func(body []byte)) (stop func()) {
	return r.Watch(func(_ uint64, _ fsm.Time, events []fsm.Event) {
		if len(events) == 0 {
			onMissed()
		}

		for _, e := range events {
			if e.Type == typeID {
				onEvent(e.Body)
			}
		}
	})
}
