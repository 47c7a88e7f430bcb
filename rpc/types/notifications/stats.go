package notifications

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/abtest"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

const defaultDays, maxDays = 30, 366

func (s *service) stats(ctx context.Context, req *pb.TemplateStatsRequest) (*pb.TemplateStats, error) {
	var c check.Fields
	c.Add(checkTemplateID(req.TemplateId))
	if c.Between("days", float64(req.Days), 0, maxDays); c.Err != nil {
		return nil, c.Err
	}

	template, err := s.templates.Current(ctx, req.TemplateId)
	if err != nil {
		return nil, err
	}

	today := uint32(serve.Now(s.node).UnixMilli() / machine.Day)
	days, err := s.readDays(ctx, req.TemplateId, today+1-cmp.Or(req.Days, defaultDays))
	if err != nil {
		return nil, err
	}

	resp := &pb.TemplateStats{}
	all := &state.Totals{}
	for _, day := range slices.Sorted(maps.Keys(days)) {
		dayStats := &pb.TemplateDay{Date: time.UnixMilli(int64(day) * machine.Day).UTC().Format(time.DateOnly)}
		for _, name := range pb.Channels() {
			if slices.ContainsFunc(days[day].Counts, func(c *state.Tally) bool { return c.Channel == name }) {
				dayStats.Deliveries = append(dayStats.Deliveries, showCounts(days[day].Counts, name))
			}
		}

		resp.Days = append(resp.Days, dayStats)
		machine.MergeTotals(all, days[day])
	}

	resp.Variants, resp.Compared = compareVariants(template.Source.Variants, all)
	return resp, nil
}

// readDays returns a template's delivery counts for each day from first onward, summed over all shards. Days are numbered from the Unix
// epoch.
func (s *service) readDays(ctx context.Context, template string, first uint32) (map[uint32]*state.Totals, error) {
	days := make(map[uint32]*state.Totals)
	query := func(day uint32) fsm.Call {
		return shards.Call(machine.OpDays, &state.ReadDays{Template: template, FirstDay: day})
	}

	return days, serve.EachPage(ctx, s.node, first, query, func(_ uint32, body []byte) (uint32, bool, error) {
		var page state.Days
		err := page.UnmarshalVT(body)

		for _, part := range page.Days {
			if days[part.Day] == nil {
				days[part.Day] = &state.Totals{}
			}
			machine.MergeTotals(days[part.Day], part)
		}
		return page.NextDay, page.NextDay != 0, err
	})
}

// compareVariants runs a z-test of each variant against the first. compared is the metric that was tested: "clicked" if any variant has
// clicks, and otherwise "read".
func compareVariants(variants []*pb.TemplateVariant, all *state.Totals) (list []*pb.VariantCounts, compared string) {
	for _, v := range variants {
		sum := &pb.VariantCounts{Name: v.Name}
		for _, c := range all.Counts {
			if c.Variant == v.Name {
				sum.Sent += clampCount(c.Sent)
				sum.Read += clampCount(c.Read)
				sum.Clicked += clampCount(c.Clicked)
			}
		}
		list = append(list, sum)
	}

	compared = "read"
	converted := (*pb.VariantCounts).GetRead
	if slices.ContainsFunc(list, func(v *pb.VariantCounts) bool { return v.Clicked > 0 }) {
		compared = "clicked"
		converted = (*pb.VariantCounts).GetClicked
	}

	sample := func(v *pb.VariantCounts) abtest.Sample {
		return abtest.Sample{Units: float64(v.Sent), Converted: float64(converted(v))}
	}

	for i, v := range list {
		if i == 0 || v.Sent == 0 || list[0].Sent == 0 {
			continue
		}
		if _, p, valid := abtest.ZTest(sample(v), sample(list[0])); valid {
			v.PValue = &p
		}
	}
	return list, compared
}
