package links

import (
	"context"
	"fmt"
	"time"

	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// Interval is the step of a series of clicks.
type Interval string

// The intervals.
const (
	Hour  Interval = "hour"
	Day   Interval = "day"
	Month Interval = "month"
)

// StatsOptions select the clicks that statistics cover.
type StatsOptions struct {
	// Domain is the domain of the link. Empty means the default domain.
	Domain string
	// From is the start of the range. By default, the range has no start.
	From time.Time
	// To is the exclusive end of the range. By default, the range has no end.
	To time.Time
	// Interval is the step of the series. The default is Day.
	Interval Interval
	// TimeZone is the IANA name of the zone in which intervals begin, such as Europe/Zurich. The default is UTC.
	TimeZone string
	// ExcludeBots leaves out the clicks from bots.
	ExcludeBots bool
}

func (o StatsOptions) request(code string) *linkspb.StatsRequest {
	return &linkspb.StatsRequest{
		ShortCode:   code,
		Domain:      o.Domain,
		From:        formatTime(o.From),
		To:          formatTime(o.To),
		Interval:    string(o.Interval),
		TimeZone:    o.TimeZone,
		ExcludeBots: o.ExcludeBots,
	}
}

// Stats are the click statistics of a link.
type Stats struct {
	// Clicks is the number of clicks in the range.
	Clicks int
	// UniqueVisitors is the estimated number of distinct pairs of IP address and user agent.
	UniqueVisitors int
	// BotClicks is how many of the clicks came from bots.
	BotClicks int
	// LinkClicks is the link's own counter, regardless of the options. It includes imported clicks.
	LinkClicks int

	// Series has the intervals with clicks, oldest first.
	Series []StatsPoint
	// Interval and TimeZone are those of Series.
	Interval Interval
	TimeZone string

	// Each breakdown adds up to Clicks, and is sorted by clicks, highest first.
	Countries []StatsValue
	Devices   []StatsValue
	Browsers  []StatsValue
	Systems   []StatsValue
	Referrers []StatsValue
	Languages []StatsValue

	// Approximate reports whether a stored hour or day crosses a boundary of the range or of an interval, and was counted as a whole.
	Approximate bool
	// KeptFrom is the time before which clicks are included only in the all-time totals. It is zero if the link was created later.
	KeptFrom time.Time
}

// StatsPoint holds the clicks of one interval.
type StatsPoint struct {
	// Start has the offset of the requested time zone.
	Start          time.Time
	Clicks         int
	UniqueVisitors int
}

// StatsValue holds the clicks for one value of a breakdown, such as one country.
type StatsValue struct {
	// Value is "unknown" if it could not be determined, and "other" for the values beyond the cardinality limit.
	Value  string
	Clicks int
}

func statsFromProto(resp *linkspb.StatsResponse) (*Stats, error) {
	keptFrom, err := parseTime(resp.KeptFrom)
	if err != nil {
		return nil, err
	}

	var series []StatsPoint
	for _, p := range resp.Series {
		start, err := parseTime(p.Start)
		if err != nil {
			return nil, err
		}
		series = append(series, StatsPoint{Start: start, Clicks: int(p.Clicks), UniqueVisitors: int(p.UniqueVisitors)})
	}

	return &Stats{
		Clicks:         int(resp.Clicks),
		UniqueVisitors: int(resp.UniqueVisitors),
		BotClicks:      int(resp.BotClicks),
		LinkClicks:     int(resp.LinkClicks),
		Series:         series,
		Interval:       Interval(resp.Interval),
		TimeZone:       resp.TimeZone,
		Countries:      breakdownFromProto(resp.Countries),
		Devices:        breakdownFromProto(resp.Devices),
		Browsers:       breakdownFromProto(resp.Browsers),
		Systems:        breakdownFromProto(resp.Systems),
		Referrers:      breakdownFromProto(resp.Referrers),
		Languages:      breakdownFromProto(resp.Languages),
		Approximate:    resp.Approximate,
		KeptFrom:       keptFrom,
	}, nil
}

func breakdownFromProto(values []*linkspb.StatsValue) (converted []StatsValue) {
	for _, v := range values {
		converted = append(converted, StatsValue{Value: v.Value, Clicks: int(v.Clicks)})
	}
	return converted
}

// formatTime converts a time for a request. The zero time becomes the empty string.
func formatTime(t time.Time) string {
	if t.IsZero() {
		return ""
	}
	return t.UTC().Format(time.RFC3339Nano)
}

// parseTime converts a time of a response. The empty string becomes the zero time.
func parseTime(text string) (time.Time, error) {
	if text == "" {
		return time.Time{}, nil
	}

	t, err := time.Parse(time.RFC3339, text)
	if err != nil {
		return time.Time{}, fmt.Errorf("%w: invalid response: %w", conn.ErrInternal, err)
	}
	return t, nil
}

func (s *Service) statistics() linkspb.StatisticsClient {
	return linkspb.NewStatisticsClient(s.c.Retrying())
}

// GetStats returns the click statistics of a link, by default for all time. Clicks from the last second may be missing. If there
// is no such link, the error is a client.ErrNotFound.
func (s *Service) GetStats(ctx context.Context, code string, opts *StatsOptions) (*Stats, error) {
	resp, err := s.statistics().Stats(ctx, orZero(opts).request(code))
	if err != nil {
		return nil, err
	}
	return statsFromProto(resp)
}

// GetStatsCSV is like [Service.GetStats], but returns a CSV file.
func (s *Service) GetStatsCSV(ctx context.Context, code string, opts *StatsOptions) ([]byte, error) {
	file, err := s.statistics().StatsCSV(ctx, orZero(opts).request(code))
	return file.GetData(), err
}

// DeleteStats deletes the statistics of a link. It also resets Link.Clicks, unless the link has a click limit. If there is no such
// link, the error is a client.ErrNotFound.
func (s *Service) DeleteStats(ctx context.Context, code string, opts *DeleteOptions) error {
	_, err := s.statistics().DeleteStats(ctx, &linkspb.DeleteStatsRequest{ShortCode: code, Domain: orZero(opts).Domain})
	return err
}
