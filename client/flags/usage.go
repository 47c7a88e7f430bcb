package flags

import (
	"context"
	"errors"
	"iter"
	"sync"
	"time"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Operation codes in request frames. They must match package fsm/types/flags/usage.
var (
	opReport  = conn.Op{Type: 7, Number: 1}
	opExpose  = conn.Op{Type: 7, Number: 2}
	opConvert = conn.Op{Type: 7, Number: 3}
)

const day = 24 * time.Hour

// GetUsageOptions are the options of [Set.GetUsage].
type GetUsageOptions struct {
	// Period is how far back to report: 1 to 90 whole days in UTC, including today. The default is 30 days.
	Period time.Duration
}

// GetUsage reports how often each variant of a flag was served; see [flagspb.Usage]. Clients report their evaluations once a minute, and
// when they are closed. It returns client.ErrNotFound if there is no such flag.
func (f *Set) GetUsage(ctx context.Context, key string, opts *GetUsageOptions) (*flagspb.Usage, error) {
	days, err := conn.Whole("Period", orZero(opts).Period, day)
	if err != nil {
		return nil, err
	}

	req := &flagspb.UsageRequest{Project: f.project, Env: f.env, Key: key, Days: days}
	return flagspb.NewFlagUsageClient(f.c.Retrying()).GetUsage(ctx, req)
}

// ListStaleOptions are the options of [Set.ListStale].
type ListStaleOptions struct {
	// Period is how long a flag must have been stale: 1 to 90 whole days. The default is 30 days.
	Period time.Duration
	// Keys limits the search to these flags, at most 256.
	Keys []string
}

// ListStale lists, by key, the flags that are candidates for removal because they were unused or served only one variant. See
// [flagspb.StaleFlag].
func (f *Set) ListStale(ctx context.Context, opts *ListStaleOptions) iter.Seq2[*flagspb.StaleFlag, error] {
	o := orZero(opts)
	return conn.Pages("", func(token string) ([]*flagspb.StaleFlag, string, error) {
		days, err := conn.Whole("Period", o.Period, day)
		if err != nil {
			return nil, "", err
		}

		req := &flagspb.ListStaleRequest{Project: f.project, Env: f.env, Days: days, Keys: o.Keys, PageToken: token}
		resp, err := flagspb.NewFlagUsageClient(f.c.Retrying()).ListStale(ctx, req)
		return resp.GetFlags(), resp.GetNextPageToken(), err
	})
}

// reportUsage sends the evaluation counts of all sets.
func (s *Service) reportUsage(ctx context.Context) {
	var reports sync.WaitGroup
	for _, f := range s.sets.Range {
		reports.Go(func() { f.(*Set).reportUsage(ctx) })
	}
	reports.Wait()
}

// reportUsage sends the evaluation counts, at most once: if the outcome of a report is unknown, its counts are dropped instead of resent.
func (f *Set) reportUsage(ctx context.Context) {
	f.usage.Flush(func(req *flagspb.UsageReport) (keep bool) {
		_, err := conn.Do[flagspb.Acknowledged](ctx, f.c, opReport, req)
		return err != nil && !errors.Is(err, conn.ErrOutcomeUnknown) && !errors.Is(err, conn.ErrInvalid)
	})
}
