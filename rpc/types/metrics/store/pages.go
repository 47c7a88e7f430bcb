package store

import (
	"context"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

var errChanged = serve.Errorf(serve.Unavailable, "the metric has changed while it was read: try again")

// EachOpenPage calls f, in order, for each page of samples that was open (not yet compacted) in listed, a snapshot of the metric's state.
// It stops when f returns false or an error.
func (s *Store) EachOpenPage(ctx context.Context, partition []byte, listed *state.Listed, f func(*pagestate.Page) (bool, error)) error {
	const bytesPerQuery = 512 << 10
	req := &pagestate.Read{Partition: partition, From: listed.Metric.Folded, MaxBytes: bytesPerQuery}
	for req.From < listed.End {
		found, err := s.readPages(ctx, req, listed)
		if err != nil {
			return err
		}
		if len(found.Pages) == 0 || found.Head.First > req.From || found.Head.Era != listed.Era {
			return errChanged
		}

		for _, page := range found.Pages {
			if page.Number >= listed.End {
				return nil
			}
			if more, err := f(page); !more || err != nil {
				return err
			}
			req.From = page.Number + 1
		}
	}

	return nil
}

// readPages reads from the local replica if possible, and otherwise from the leader. Pages are immutable, so any replica that already
// has the last listed page returns the same data.
func (s *Store) readPages(ctx context.Context, req *pagestate.Read, listed *state.Listed) (*pagestate.Pages, error) {
	shard, err := serve.ShardAt(s.node, pages.SlotOf(req.Partition))
	if err != nil {
		return nil, err
	}

	if replica, here := s.node.Replica(shard); here {
		if results, _, err := replica.ReadLocal([]fsm.Call{Call(pages.OpRead, req)}); err == nil {
			found, err := calls.Decode[pagestate.Pages](results[0].Body, results[0].Err())
			if err == nil && found.Head.GetEra() == listed.Era && found.Head.GetNext() >= listed.End {
				return found, ctx.Err()
			}
		}
	}
	return Do[pagestate.Pages](ctx, s, pages.OpRead, req)
}
