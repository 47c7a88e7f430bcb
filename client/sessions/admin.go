package sessions

import (
	"context"
	"fmt"
	"iter"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Filter selects sessions for RevokeMatching. A session matches if it meets all conditions. At least one condition is
// required.
type Filter struct {
	Type Type
	// Device matches a substring of any value in Session.Device.
	Device        string
	CreatedBefore time.Time
	// IPRange is an IP address, or a prefix such as 192.0.2.0/24.
	IPRange string
}

// RevokeMatchingOptions are the options of [Service.RevokeMatching].
type RevokeMatchingOptions struct {
	// From continues an earlier sweep with the same filter. It is the last Sweep.Next.
	From string
	// DryRun counts the matching sessions but does not revoke them.
	DryRun bool
}

// Sweep is the progress of RevokeMatching since the start of the call.
type Sweep struct {
	// Scanned is the number of sessions that were checked.
	Scanned int
	// Matched is the number of sessions that matched. Unless DryRun is set, they have been revoked. The number may be too low if a
	// response was lost, because revoked sessions no longer match when the client retries.
	Matched int
	// Unreadable is the number of sessions that could not be checked because their encryption key is missing. They do
	// not match.
	Unreadable int
	// Percent is the progress of the whole sweep, from 0 to 100.
	Percent float64
	// Next is the cursor to pass as RevokeMatchingOptions.From to resume the sweep. It is empty when the sweep is complete.
	Next string
}

// RevokeMatching revokes all sessions in the cluster that match the filter. It scans them in batches and yields the progress after
// each batch. It may miss sessions that are created while it runs.
//
//	for sweep, err := range c.Sessions().RevokeMatching(ctx, sessions.Filter{IPRange: "192.0.2.0/24"}, nil) { … }
//
// A failed batch is retried until client.Config.Timeout. After that, the iterator yields an error and stops. You can leave the
// loop at any time. To continue later, even after an error, set opts.From to the last Sweep.Next.
func (s *Service) RevokeMatching(ctx context.Context, filter Filter, opts *RevokeMatchingOptions) iter.Seq2[Sweep, error] {
	o := orZero(opts)
	return func(yield func(Sweep, error) bool) {
		req := &pb.RevokeMatchingRequest{
			Type: string(filter.Type), Device: filter.Device, IpRange: filter.IPRange, Next: o.From, DryRun: o.DryRun,
			CreatedBefore: conn.Timestamp(filter.CreatedBefore),
		}

		err := checkFieldLengths(namedField{"type", req.Type}, namedField{"ip_range", req.IpRange}, namedField{"next", req.Next})
		if len(req.Device) > maxDeviceBytes {
			err = tooLarge("device", len(req.Device), maxDeviceBytes)
		}

		if err != nil {
			yield(Sweep{Next: o.From}, err)
			return
		}

		for progress := (Sweep{Next: o.From}); ; {
			resp, err := s.sweep(ctx, req)
			if err != nil {
				yield(progress, fmt.Errorf("revoke matching sessions: %w", err))
				return
			}

			progress.Scanned += int(resp.Scanned)
			progress.Matched += int(resp.Revoked)
			progress.Unreadable += int(resp.Unreadable)
			progress.Percent = resp.Percent

			progress.Next = resp.Next
			if !yield(progress, nil) || progress.Next == "" {
				return
			}
			req.Next = progress.Next
		}
	}
}

// sweep processes one batch of a sweep.
func (s *Service) sweep(ctx context.Context, req *pb.RevokeMatchingRequest) (resp *pb.RevokeMatchingResponse, err error) {
	if !req.DryRun {
		defer s.cache.invalidateAll()
	}
	return s.admin().RevokeMatching(ctx, req)
}

func (s *Service) admin() pb.SessionsClient { return pb.NewSessionsClient(s.c.Retrying()) }

// Stats holds cluster-wide session counts.
type Stats struct {
	// Active is the number of sessions now. Created and Ended are totals since the cluster was created.
	Active, Created map[Type]int
	Ended           map[EndReason]int
}

// GetStats returns the cluster's session counts. It queries each shard separately, so the counts are not a consistent snapshot.
func (s *Service) GetStats(ctx context.Context) (*Stats, error) {
	resp, err := s.admin().Stats(ctx, &pb.SessionStatsRequest{})
	if err != nil {
		return nil, err
	}
	return &Stats{Active: countsOf[Type](resp.Active), Created: countsOf[Type](resp.Created), Ended: countsOf[EndReason](resp.Ended)}, nil
}

func countsOf[K ~string](m map[string]float64) map[K]int {
	counts := make(map[K]int, len(m))
	for name, n := range m {
		counts[K(name)] = int(n)
	}
	return counts
}
