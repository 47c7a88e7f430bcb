package store

import (
	"context"
	"net/http"
	"sync"

	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Usage is the sum of a space's totals over all shards.
type Usage struct {
	*state.Usage
	// PendingBytes is the size of deleted files that are still stored.
	PendingBytes int64
	// Days holds the daily totals, keyed by days since 1970.
	Days map[uint32]*state.Day
}

// Usage returns the usage of a space. days is the number of daily totals to include, counting back from today.
func (s *Store) Usage(ctx context.Context, space string, days uint32) (*Usage, error) {
	sum := &Usage{Usage: &state.Usage{}, Days: make(map[uint32]*state.Day)}
	err := serve.EachShard(ctx, s.node, Call(machine.OpUsage, &state.ReadUsage{Space: space, Days: days}), func(_ uint32, result []byte) error {
		var totals state.Totals
		if err := totals.UnmarshalVT(result); err != nil {
			return err
		}

		machine.MergeUsage(sum.Usage, totals.Usage)
		sum.PendingBytes += totals.PendingBytes
		for _, d := range totals.Days {
			machine.MergeDay(d, sum.Days[d.Day])
			sum.Days[d.Day] = d
		}
		return nil
	})

	return sum, err
}

// UsedBytes returns the number of bytes that count against the quota.
func (u *Usage) UsedBytes() int64 {
	used := u.OtherBytes
	for _, t := range u.Types {
		used += t.Bytes
	}
	return used
}

// OwnerUsage returns the usage of one owner in a space. During a rolling upgrade, the error is fsm.ErrTooNew.
func (s *Store) OwnerUsage(ctx context.Context, space, owner string) (*state.OwnerUsage, error) {
	if !serve.AllHaveLevel(s.node, machine.OwnersLevel) {
		return nil, fsm.ErrTooNew
	}

	sum := &state.OwnerUsage{}
	query := Call(machine.OpOwnerUsage, &state.ReadOwnerUsage{Space: space, Owner: owner})
	err := serve.EachShard(ctx, s.node, query, func(_ uint32, result []byte) error {
		var part state.OwnerUsage
		if err := part.UnmarshalVT(result); err != nil {
			return err
		}

		machine.MergeOwnerUsage(sum, &part)
		return nil
	})
	return sum, err
}

// growth is what one command adds to an upload, in bytes.
type growth struct {
	// length is the increase of the declared length, or of the offset while no length is declared.
	length int64
	// received is the size of the part that the command appends.
	received int64
}

// reserve counts an upload's growth against the quotas of its owner and its space, or rejects it with status 413. The caller must call
// done once the command has been committed or has failed.
func (s *Store) reserve(ctx context.Context, f *state.File, g growth) (done func(), _ error) {
	ownerDone, err := s.reserveForOwner(ctx, f, g.length)
	if err != nil {
		return nil, err
	}

	spaceDone, err := s.reserveInSpace(ctx, f, g)
	if err != nil {
		ownerDone()
		return nil, err
	}

	return func() {
		spaceDone()
		ownerDone()
	}, nil
}

func (s *Store) reserveInSpace(ctx context.Context, f *state.File, g growth) (done func(), err error) {
	if f.Kind == state.Kind_DERIVED { // the original was accepted, so its processing must not fail on a quota
		return func() {}, nil
	}

	space := quota.Container{ID: f.Space, Kind: "space", Quota: s.spaces.QuotaOf(s.spaces.Of(f.Space))}
	space.Measure = func(ctx context.Context) (quota.Usage, error) {
		sum, err := s.Usage(ctx, space.ID, 0)
		return quota.Usage{Used: sum.UsedBytes(), PendingDeletion: sum.PendingBytes}, err
	}

	if !f.Unreserved {
		done, err = s.quotas.Reserve(ctx, space, g.length)
	} else if err = s.quotas.CheckRoom(ctx, space, g.length); err == nil { // rejects a length that cannot fit before the content is sent
		done, err = s.quotas.Reserve(ctx, space, g.received)
	}

	if err != nil {
		s.uploads.WithLabelValues(eventOverQuota).Inc()
		return nil, rejectf(http.StatusRequestEntityTooLarge, "%v", err)
	}
	return done, nil
}

// reserveForOwner checks bytes against the owner's current usage. Until done is called, the owner's other uploads through this node
// wait, so that each sees the usage of those before it.
func (s *Store) reserveForOwner(ctx context.Context, f *state.File, bytes int64) (done func(), _ error) {
	limit := s.spaces.Of(f.Space).GetOwnerQuotaBytes()
	if limit == 0 || f.Owner == "" || f.Kind == state.Kind_DERIVED || bytes <= 0 {
		return func() {}, nil
	}

	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	unlock, err := s.owners.lock(ctx, f.Space+"\x00"+f.Owner)
	if err != nil {
		return nil, serve.Errorf(serve.Unavailable, "timed out behind the owner's other uploads: retry")
	}

	usage, err := s.OwnerUsage(ctx, f.Space, f.Owner)
	if err != nil {
		unlock()
		return nil, serve.Errorf(serve.Unavailable, "cannot check the owner's quota, retry: %v", err)
	}

	if used := usage.Bytes + usage.UploadingBytes; used+bytes > limit {
		unlock()
		s.uploads.WithLabelValues(eventOverQuota).Inc()
		return nil, rejectf(http.StatusRequestEntityTooLarge,
			"the owner uses %d bytes of a quota of %d, and cannot add %d: delete files, or raise the space's owner_quota_bytes", used, limit, bytes)
	}
	return unlock, nil
}

// keyedMutex is a set of mutexes, one for each key. The zero value is ready to use.
type keyedMutex struct {
	held sync.Map // key → a channel that is closed on unlock
}

// lock acquires the mutex of a key, or returns the error of ctx.
func (m *keyedMutex) lock(ctx context.Context, key string) (unlock func(), _ error) {
	released := make(chan struct{})
	for {
		holder, isHeld := m.held.LoadOrStore(key, released)
		if !isHeld {
			return func() {
				m.held.Delete(key)
				close(released)
			}, nil
		}

		select {
		case <-holder.(chan struct{}):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}
