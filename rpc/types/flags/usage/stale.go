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
	// maxExamined is the maximum number of flags that one request examines, even if its page of results is not full yet.
	maxExamined = 10_000
	// keysPerQuery is the maximum number of flags in one shard query. Queries must be short, because they block the shard's commands.
	keysPerQuery = 256
)

// listStale lists the flags that can probably be deleted: those that, for the requested number of days, have been unchanged and
// have served at most one variant.
func (s *Service) listStale(ctx context.Context, req *pb.ListStaleRequest) (*pb.ListStaleResponse, error) {
	days, daysErr := checkDays(req.Days)
	size, sizeErr := serve.PageSize(req.PageSize)

	id, set, err := s.flags.Lookup(req.Project, req.Env)
	if err := cmp.Or(daysErr, sizeErr, err); err != nil {
		return nil, err
	}
	if len(req.Keys) > keysPerQuery {
		return nil, serve.Invalidf("the request has %d keys, the maximum is %d: split it", len(req.Keys), keysPerQuery)
	}

	since := s.flags.Now().Add(-time.Duration(days) * 24 * time.Hour)
	keys, next, err := s.unchangedFlags(id, set, candidates(set, req), since)
	if err != nil {
		return nil, err
	}

	resp := &pb.ListStaleResponse{NextPageToken: next}
	for part := range slices.Chunk(keys, keysPerQuery) {
		rows, err := serve.ExecuteDirect[pb.UsageRows](ctx, s.node, state.TypeID, state.OpUsage, &pb.UsageQuery{Project: id.Project, Env: id.Env, Keys: part, Brief: true})
		if err != nil {
			return nil, err
		}

		for i, row := range rows.Rows {
			f := classifyUsage(row, since)
			if f == nil {
				continue
			}

			if len(resp.Flags) == size {
				resp.NextPageToken = resp.Flags[size-1].Key
				return resp, nil
			}

			f.Key, f.Owners = part[i], set.Get(eval.Name{Kind: eval.Flag, Key: part[i]}).Owners()
			resp.Flags = append(resp.Flags, f)
		}
	}

	return resp, nil
}

// candidates returns the flags that a request examines, sorted by key.
func candidates(set *eval.Set, req *pb.ListStaleRequest) iter.Seq[*eval.Item] {
	if len(req.Keys) == 0 {
		return set.All(eval.Flag, req.PageToken)
	}

	var flags []*eval.Item
	for _, key := range slices.Compact(slices.Sorted(slices.Values(req.Keys))) {
		if flag := set.Get(eval.Name{Kind: eval.Flag, Key: key}); flag != nil && key > req.PageToken {
			flags = append(flags, flag)
		}
	}
	return slices.Values(flags)
}

// unchangedFlags returns the keys of the flags that have been unchanged, by writes and by rollouts, since the given time. It skips
// flags that are prerequisites of other flags. If it stops at maxExamined flags, next is the last key examined; otherwise next is
// empty.
func (s *Service) unchangedFlags(id store.ID, set *eval.Set, flags iter.Seq[*eval.Item], since time.Time) (keys []string, next string, err error) {
	var examined []*eval.Item
	for flag := range flags {
		if examined = append(examined, flag); len(examined) == maxExamined {
			next = flag.Key
			break
		}
	}

	cutoffRevision, err := s.flags.LastRevisionBefore(id, examined, since)
	for _, flag := range examined {
		if flag.Revision <= cutoffRevision && flag.RolloutEnd().Before(since) && len(set.Dependents(flag.Name)) == 0 {
			keys = append(keys, flag.Key)
		}
	}
	return keys, next, err
}

// classifyUsage returns why a flag is stale, which is "unused" or "one_variant". It returns nil if several variants were
// reported since the given time.
func classifyUsage(row *pb.UsageRow, since time.Time) *pb.StaleFlag {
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
