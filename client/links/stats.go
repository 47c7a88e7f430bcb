package links

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses for statistics. stats.proto describes their fields.
type (
	StatsRequest        = pb.StatsRequest
	StatsResponse       = pb.StatsResponse
	StatsPoint          = pb.StatsPoint
	StatsValue          = pb.StatsValue
	DeleteStatsRequest  = pb.DeleteStatsRequest
	DeleteStatsResponse = pb.DeleteStatsResponse
)

// Stats returns the clicks of a link, by default for all time. The last second may be missing.
func (l *Links) Stats(ctx context.Context, q *StatsRequest) (*StatsResponse, error) {
	return conn.Call(ctx, l.c, conn.ReadOnly, pb.NewStatisticsClient(l.c).Stats, q)
}

// StatsCSV is like Stats, but returns a CSV file.
func (l *Links) StatsCSV(ctx context.Context, q *StatsRequest) ([]byte, error) {
	file, err := conn.Call(ctx, l.c, conn.ReadOnly, pb.NewStatisticsClient(l.c).StatsCSV, q)
	return file.GetData(), err
}

// DeleteStats deletes the statistics of a link. It also resets Link.Clicks, unless the link has a click limit.
func (l *Links) DeleteStats(ctx context.Context, q *DeleteStatsRequest) (*DeleteStatsResponse, error) {
	return conn.Call(ctx, l.c, conn.Keyed, pb.NewStatisticsClient(l.c).DeleteStats, q)
}
