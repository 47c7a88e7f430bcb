package usage

import (
	"cmp"
	"context"
	"iter"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

const (
	// maxExamined is the number of flags after which a page ends, even if it is not full.
	maxExamined = 10_000
	// keysPerQuery keeps queries short, because commands wait for them.
	keysPerQuery = 256
)

func (s *Service) listStale(ctx context.Context, q *pb.ListStaleRequest) (*pb.ListStaleResponse, error) {
	days, badDays := checkDays(q.Days)
	size, badSize := serve.PageSize(q.PageSize)

	id, set, err := s.flags.Lookup(q.Project, q.Env)
	if err := cmp.Or(badDays, badSize, err); err != nil {
		return nil, err
	}
	if len(q.Keys) > keysPerQuery {
		return nil, serve.Invalidf("the request has %d keys, the maximum is %d: split it", len(q.Keys), keysPerQuery)
	}

	since := s.flags.Now().Add(-time.Duration(days) * 24 * time.Hour)
	keys, next, err := s.settled(id, set, candidates(set, q), since)
	if err != nil {
		return nil, err
	}

	r := &pb.ListStaleResponse{NextPageToken: next}
	for part := range slices.Chunk(keys, keysPerQuery) {
		rows, err := serve.Ask[pb.UsageRows](ctx, s.node, state.TypeID, state.OpUsage, &pb.UsageQuery{Project: id.Project, Env: id.Env, Keys: part, Brief: true})
		if err != nil {
			return nil, err
		}

		for i, row := range rows.Rows {
			f := stale(row, since)
			if f == nil {
				continue
			}

			if len(r.Flags) == size {
				r.NextPageToken = r.Flags[size-1].Key
				return r, nil
			}

			f.Key, f.Owners = part[i], set.Get(eval.Name{Kind: eval.Flag, Key: part[i]}).Owners()
			r.Flags = append(r.Flags, f)
		}
	}

	return r, nil
}

// candidates returns the flags that a request examines, by key.
func candidates(set *eval.Set, q *pb.ListStaleRequest) iter.Seq[*eval.Item] {
	if len(q.Keys) == 0 {
		return set.All(eval.Flag, q.PageToken)
	}

	var flags []*eval.Item
	for _, key := range slices.Compact(slices.Sorted(slices.Values(q.Keys))) {
		if flag := set.Get(eval.Name{Kind: eval.Flag, Key: key}); flag != nil && key > q.PageToken {
			flags = append(flags, flag)
		}
	}
	return slices.Values(flags)
}

// settled returns the flags that no other flag needs, and that neither a write nor a rollout has changed
// since a time. next is the last key that it examined, or empty at the end of the set.
func (s *Service) settled(id store.ID, set *eval.Set, flags iter.Seq[*eval.Item], since time.Time) (keys []string, next string, err error) {
	var examined []*eval.Item
	for flag := range flags {
		if examined = append(examined, flag); len(examined) == maxExamined {
			next = flag.Key
			break
		}
	}

	old, err := s.flags.LastRevisionBefore(id, examined, since)
	for _, flag := range examined {
		if flag.Revision <= old && flag.RolloutEnd().Before(since) && len(set.Users(flag.Name)) == 0 {
			keys = append(keys, flag.Key)
		}
	}
	return keys, next, err
}

// stale returns nil if more than one variant was reported since a time.
func stale(row *pb.UsageRow, since time.Time) *pb.StaleFlag {
	f := &pb.StaleFlag{Reason: "unused"}
	recent := 0
	for _, v := range row.Variants {
		f.LastReportedAt = serve.Timestamp(fsm.Time(v.LastMs))
		if v.LastMs >= since.UnixMilli() {
			f.Reason = "one_variant"
			f.Variant = v.Variant
			recent++
		}
	}

	if recent > 1 {
		return nil
	}
	return f
}
