package keys

import (
	"context"
	"encoding/json"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// Nodes track each key's last-used time in memory. Once per saveInterval, a node persists that time for at most one key, and only if the
// key's stored time is at least minSaveLag out of date.
const (
	saveInterval = 10 * time.Second
	minSaveLag   = 24 * time.Hour
)

// touch records that the key was used now. It writes at most once per second, to avoid cache-line contention.
func (r *record) touch() {
	if now := time.Now().Unix(); r.lastUsed.Load() != now {
		r.lastUsed.Store(now)
	}
}

func (r *record) hasUnsavedUse() bool {
	return r.lastUsed.Load()-r.Key.LastUsedAt.GetSeconds() >= int64(minSaveLag.Seconds())
}

// saveLastUsedLoop periodically persists last-used times until ctx is done.
func (s *store) saveLastUsedLoop(ctx context.Context) {
	for sleep.For(ctx, saveInterval) == nil {
		if !slices.ContainsFunc(s.current.Load().list, (*record).hasUnsavedUse) {
			continue
		}

		_ = s.change(ctx, func(v *keySnapshot) (edit, error) { // after a failure, the next interval tries again
			i := slices.IndexFunc(v.list, (*record).hasUnsavedUse)
			if i < 0 {
				return edit{}, nil
			}

			next := proto.CloneOf(v.list[i].StoredKey)
			next.Key.LastUsedAt = &timestamppb.Timestamp{Seconds: v.list[i].lastUsed.Load()}
			return edit{v.list[i].id, next}, nil
		})
	}
}

// handleLastUsed handles topicLastUsed. It returns this node's last-used times for the requested keys.
func (s *store) handleLastUsed(request []byte) ([]byte, error) {
	var uses map[string]int64
	if err := json.Unmarshal(request, &uses); err != nil {
		return nil, err
	}

	for id := range uses {
		if r := s.current.Load().records[id]; r != nil {
			uses[id] = r.lastUsed.Load()
		}
	}
	return json.Marshal(uses)
}

// gatherLastUsed returns the latest use of each key in list across all nodes that respond, in Unix seconds and keyed by record id.
func (s *store) gatherLastUsed(ctx context.Context, list []*record) (map[string]int64, error) {
	uses := make(map[string]int64, len(list))
	for _, r := range list {
		uses[r.id] = r.Key.LastUsedAt.GetSeconds()
	}

	request, err := json.Marshal(uses)
	if err != nil {
		return nil, err
	}

	for _, resp := range s.node.Gather(ctx, topicLastUsed, request) {
		var local map[string]int64
		if err := json.Unmarshal(resp, &local); err != nil {
			return nil, err
		}
		for id, at := range local {
			uses[id] = max(uses[id], at)
		}
	}

	return uses, nil
}
