package flags

import (
	"context"
	"errors"
	"iter"
	"sync"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The responses about usage. usage.proto describes their fields.
type (
	Usage     = pb.Usage
	StaleFlag = pb.StaleFlag
)

// Operation codes in request frames. They must match package fsm/types/flags/usage.
var (
	opReport  = conn.Op{Type: 7, Number: 1}
	opExpose  = conn.Op{Type: 7, Number: 2}
	opConvert = conn.Op{Type: 7, Number: 3}
)

// Usage returns how often the variants of a flag were served in the given number of days (0 means 30). Clients report their
// evaluations once a minute, and when they are closed.
func (f *Flags) Usage(ctx context.Context, key string, days uint32) (*Usage, error) {
	return pb.NewFlagUsageClient(f.c.Retrying()).GetUsage(ctx, withScope(f, &pb.UsageRequest{Key: key, Days: days}))
}

// Stale yields the flags that were unused or served only one variant in the given number of days (0 means 30). It stops after
// the first error.
func (f *Flags) Stale(ctx context.Context, days uint32) iter.Seq2[*StaleFlag, error] {
	return conn.Pages("", func(token string) ([]*StaleFlag, string, error) {
		resp, err := pb.NewFlagUsageClient(f.c.Retrying()).ListStale(ctx, withScope(f, &pb.ListStaleRequest{Days: days, PageToken: token}))
		return resp.GetFlags(), resp.GetNextPageToken(), err
	})
}

// Close reports the evaluation counts that have not been sent yet. It is called by package client.
func (s *Sets) Close(ctx context.Context) {
	var reports sync.WaitGroup
	for _, f := range s.sets.Range {
		reports.Go(func() { f.(*Flags).reportUsage(ctx) })
	}
	reports.Wait()
}

// reportUsage sends the evaluation counts, at most once: if the outcome of a report is unknown, its counts are dropped instead of resent.
func (f *Flags) reportUsage(ctx context.Context) {
	f.usage.Flush(func(req *pb.UsageReport) (keep bool) {
		_, err := conn.Do[pb.Acknowledged](ctx, f.c, opReport, req)
		return err != nil && !errors.Is(err, conn.ErrOutcomeUnknown) && !errors.Is(err, conn.ErrInvalid)
	})
}
