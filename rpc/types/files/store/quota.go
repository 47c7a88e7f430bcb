package store

import (
	"context"
	"maps"
	"net/http"
	"sync"
	"time"

	"golang.org/x/sync/singleflight"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// usageAge is how long a node trusts what it knows of a space's usage. It refuses an upload only on knowledge younger than
	// refusalAge, so that a deletion helps soon.
	usageAge, refusalAge = 10 * time.Second, 250 * time.Millisecond
	// usageTimeout is short, because a shard without a leader must not stop the uploads to the others.
	usageTimeout = 2 * time.Second
)

// Usage returns the sum of a space's usage over all shards, and the totals of some days by their number.
func (s *Store) Usage(ctx context.Context, space string, days uint32) (*state.Usage, map[uint32]*state.Day, error) {
	sum, byDay := &state.Usage{}, make(map[uint32]*state.Day)
	err := serve.EachShard(ctx, s.node, Call(machine.OpUsage, &state.ReadUsage{Space: space, Days: days}), func(_ uint32, answer []byte) error {
		var totals state.Totals
		if err := totals.UnmarshalVT(answer); err != nil {
			return err
		}
		machine.Merge(sum, totals.Usage)
		for _, d := range totals.Days {
			machine.MergeDay(d, byDay[d.Day])
			byDay[d.Day] = d
		}
		return nil
	})
	return sum, byDay, err
}

// UsedBytes returns what counts against the quota.
func UsedBytes(u *state.Usage) int64 {
	used := u.OtherBytes
	for _, t := range u.Types {
		used += t.Bytes
	}
	return used
}

// quotas has the usage of the spaces to which this node has lately written.
type quotas struct {
	asking singleflight.Group

	mu    sync.Mutex
	known map[string]*usage
}

// usage is what a node knows of a space. Sizes are bytes.
type usage struct {
	askedAt time.Time
	used    int64
	// pending is the part of used that the shards may not know yet. reserved is the sum of all reservations.
	pending, reserved int64
}

// reserve counts bytes against the quota of a space, or refuses them. The caller must call done when the shard has the command
// that claims them, or never will.
func (s *Store) reserve(ctx context.Context, space *pb.FileSpace, bytes int64) (done func(), _ error) {
	quota := s.spaces.QuotaOf(space)
	if quota == 0 || bytes <= 0 {
		return func() {}, nil
	}
	for _, age := range []time.Duration{usageAge, refusalAge} {
		u := s.usageOf(ctx, space.Space, age)
		if done, fits := s.quotas.take(u, bytes, quota); fits {
			return done, nil
		}
	}
	s.uploads.WithLabelValues(eventOverQuota).Inc()
	return nil, refusef(http.StatusRequestEntityTooLarge, "the space has no room for %d more bytes: delete files, or raise its quota_bytes", bytes)
}

func (q *quotas) take(u *usage, bytes, quota int64) (done func(), fits bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if u.used+bytes > quota {
		return nil, false
	}
	u.used += bytes
	u.pending += bytes
	u.reserved += bytes
	return func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		u.pending -= bytes
	}, true
}

// usageOf asks the shards unless the node has done so within an age. If one fails, the old figure stays in use.
func (s *Store) usageOf(ctx context.Context, space string, age time.Duration) *usage {
	q := &s.quotas
	u, askedAt := q.entry(space)
	if time.Since(askedAt) < age {
		return u
	}
	_, _, _ = q.asking.Do(space, func() (any, error) { // the function returns nothing
		q.mu.Lock()
		settled := u.reserved - u.pending
		q.mu.Unlock()
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), usageTimeout)
		defer cancel()
		sum, _, err := s.Usage(ctx, space, 0)
		q.mu.Lock()
		defer q.mu.Unlock()
		if err == nil {
			// The answer may lack the reservations that were not settled when the question was asked.
			u.used = UsedBytes(sum) + u.reserved - settled
		}
		u.askedAt = time.Now()
		return nil, nil
	})
	return u
}

func (q *quotas) entry(space string) (_ *usage, askedAt time.Time) {
	q.mu.Lock()
	defer q.mu.Unlock()
	u := q.known[space]
	if u == nil {
		if q.known == nil {
			q.known = make(map[string]*usage)
		}
		maps.DeleteFunc(q.known, func(_ string, old *usage) bool { return !old.askedAt.IsZero() && time.Since(old.askedAt) > time.Hour })
		u = &usage{}
		q.known[space] = u
	}
	return u, u.askedAt
}
