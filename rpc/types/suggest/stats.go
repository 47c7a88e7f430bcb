package suggest

import (
	"cmp"
	"context"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	machine "github.com/holdfastdb/holdfast/fsm/types/suggest"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/abtest"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/copies"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
)

func (s *service) stats(ctx context.Context, x index.Index, req *pb.SuggestStatsRequest) (*pb.SuggestStats, error) {
	const defaultDays = 30
	switch {
	case req.Days > machine.MaxDays || (req.Days > 0 && req.Text != ""):
		return nil, serve.Invalidf("days can be at most %d, and is not for a text, which has only totals", machine.MaxDays)
	case req.Text == "":
		return s.statsOfIndex(ctx, x, int64(cmp.Or(req.Days, defaultDays)))
	}

	ref, partition, err := refOf(x, req.Text)
	if err != nil {
		return nil, err
	}

	ref.Partition = x.Partition(partition)
	counts, err := index.Do[state.Counts](ctx, s.env.Node, machine.OpCounts, ref)
	return statsOf(counts), err
}

func ratio(part, whole uint64) float64 {
	if whole == 0 {
		return 0
	}
	return float64(part) / float64(whole)
}

// statsOf converts stored counts, which may be nil, to their API form.
func statsOf(c *state.Counts) *pb.SuggestStats {
	resp := &pb.SuggestStats{
		Searched: float64(c.GetSearched()), Shown: float64(c.GetShown()), Clicked: float64(c.GetClicked()), Converted: float64(c.GetConverted()),
		ClickRate: ratio(c.GetClicked(), c.GetShown()), ConversionRate: ratio(c.GetConverted(), c.GetClicked()),
	}

	for _, clicks := range c.GetPositions() {
		resp.Positions = append(resp.Positions, float64(clicks))
	}

	resp.Positions = append(resp.Positions, make([]float64, max(countedPositions-len(resp.Positions), 0))...)
	return resp
}

func (s *service) statsOfIndex(ctx context.Context, x index.Index, days int64) (*pb.SuggestStats, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	rows, err := copies.QueryPartitions[state.Stats](ctx, s.env.Node, x, machine.OpStats)
	if err != nil {
		return nil, err
	}

	sizes, err := copies.FetchPositions(ctx, s.env.Node, x)
	if err != nil {
		return nil, err
	}

	sum, before := &state.Counts{}, serve.Now(s.env.Node).UnixMilli()/machine.Day-days
	var top []*state.Top
	for _, row := range rows {
		for _, day := range row.Days {
			if day.Number > before {
				machine.AddCounts(sum, day.Counts)
			}
		}
		top = append(top, row.Top...)
	}

	resp := statsOf(sum)
	rules := s.rulesOf(x)
	resp.Phrases, resp.MemoryBytes, resp.Profiles = float64(sizes.Phrases()), float64(sizes.MemoryBytes()), profilesOf(x, rows[:])
	resp.UsedBytes = float64(sizes.UsedBytes())

	for _, p := range sizes {
		resp.Learning += float64(p.Partition.GetLearning())
	}

	slices.SortFunc(top, func(a, b *state.Top) int {
		return cmp.Or(cmp.Compare(b.Searched, a.Searched), strings.Compare(a.Normal, b.Normal))
	})

	for _, t := range top {
		if len(resp.Top) < machine.MaxTop && !rules.IsBanned(t.Text, t.Normal) {
			resp.Top = append(resp.Top, &pb.SuggestTop{Text: t.Text, Searched: float64(t.Searched)})
		}
	}
	return resp, nil
}

func profilesOf(x index.Index, rows []*state.Stats) (all []*pb.SuggestProfileStats) {
	for i, profile := range x.Index.Profiles {
		p := &pb.SuggestProfileStats{Name: profile.Name}
		for _, row := range rows {
			if row.Experiment == x.Experiment && i < len(row.Profiles) {
				counts := row.Profiles[i]
				p.Users += float64(counts.Users)
				p.Clicked += float64(counts.Clicked)
				p.Converted += float64(counts.Converted)
			}
		}

		all = append(all, p)
		first := all[0]
		p.PValue = pValue(abtest.Sample{Units: p.Users, Converted: p.Clicked}, abtest.Sample{Units: first.Users, Converted: first.Clicked})
		p.ConversionPValue = pValue(abtest.Sample{Units: p.Users, Converted: p.Converted}, abtest.Sample{Units: first.Users, Converted: first.Converted})
	}

	return all
}

func pValue(a, b abtest.Sample) float64 {
	if _, p, isValid := abtest.ZTest(a, b); isValid {
		return p
	}
	return 1
}
