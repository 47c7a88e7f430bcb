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

// Stats returns the click statistics of a link, by default for all time. Clicks from the last second may be missing.
func (l *Links) Stats(ctx context.Context, req *StatsRequest) (*StatsResponse, error) {
	return conn.Call(ctx, l.c, conn.ReadOnly, pb.NewStatisticsClient(l.c).Stats, req)
}

// StatsCSV returns the click statistics of a link as a CSV file.
func (l *Links) StatsCSV(ctx context.Context, req *StatsRequest) ([]byte, error) {
	file, err := conn.Call(ctx, l.c, conn.ReadOnly, pb.NewStatisticsClient(l.c).StatsCSV, req)
	return file.GetData(), err
}

// DeleteStats deletes the statistics of a link. It also resets Link.Clicks, unless the link has a click limit.
func (l *Links) DeleteStats(ctx context.Context, req *DeleteStatsRequest) (*DeleteStatsResponse, error) {
	return conn.Call(ctx, l.c, conn.Deduplicated, pb.NewStatisticsClient(l.c).DeleteStats, req)
}
