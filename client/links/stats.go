package links

import (
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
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
	return pb.NewStatisticsClient(l.c.Retrying()).Stats(ctx, req)
}

// StatsCSV returns the click statistics of a link as a CSV file.
func (l *Links) StatsCSV(ctx context.Context, req *StatsRequest) ([]byte, error) {
	file, err := pb.NewStatisticsClient(l.c.Retrying()).StatsCSV(ctx, req)
	return file.GetData(), err
}

// DeleteStats deletes the statistics of a link. It also resets Link.Clicks, unless the link has a click limit.
func (l *Links) DeleteStats(ctx context.Context, req *DeleteStatsRequest) (*DeleteStatsResponse, error) {
	return pb.NewStatisticsClient(l.c.Retrying()).DeleteStats(ctx, req)
}
