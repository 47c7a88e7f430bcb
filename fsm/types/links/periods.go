package links

import (
	"cmp"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
)

// listPeriods returns one result page of a link's periods, with its recent visits added to them.
func listPeriods(v *fsm.View, req *pb.PeriodsQuery) (*pb.Periods, error) {
	head, headErr := heads.Get(v, "")
	l, err := byRef(v, req.Ref)
	id := l.GetPrivate().GetStatsId()

	hasStats := head.GetRetentionDays() != 0 || id != 0 || len(l.GetPrivate().GetRecentVisits()) > 0
	if err := cmp.Or(headErr, err); err != nil || !hasStats {
		return &pb.Periods{LinkClicks: l.GetClicks()}, err // if err is nil, the shard has recorded no clicks yet
	}

	visits, err := recentVisits(l.GetPrivate())
	if err != nil {
		return nil, err
	}

	resp := &pb.Periods{LinkClicks: l.GetClicks(), KeptFrom: firstRetainedHour(head, oneDay, v.Now())}
	if req.AllTime {
		if resp.AllTime, err = periods.Get(v, periodKey(id, allTime, 0)); err != nil {
			return nil, err
		}
		resp.AllTime = cmp.Or(resp.AllTime, new(pb.Period))
		for _, visit := range visits {
			addVisit(resp.AllTime, visit)
		}
	}

	// Return daily periods before hourlyFrom, and hourly periods from there on.
	from := max(req.FromHour, resp.KeptFrom)
	hourlyFrom := req.ToHour
	if req.Hourly {
		hourlyFrom = min(hourlyFrom, firstRetainedHour(head, oneHour, v.Now()))
	}

	if err := appendPeriods(v, resp, id, visits, oneDay, from, hourlyFrom); err != nil || resp.NextHour != 0 {
		return resp, err
	}
	return resp, appendPeriods(v, resp, id, visits, oneHour, max(from, hourlyFrom), req.ToHour)
}

// appendPeriods appends the periods of one length that overlap the hours [from, to), until the page is full.
func appendPeriods(v *fsm.View, resp *pb.Periods, statsID uint64, visits []*pb.Visit, length, from, to uint32) error {
	if from >= to {
		return nil
	}

	it, err := v.Iter(prefixed(prefixPeriod, periodKey(statsID, length, from)), prefixed(prefixPeriod, periodKey(statsID, length, to-1)+"\x00"))
	if err != nil {
		return err
	}
	defer it.Close()

	for size := 0; it.Next(); size += len(it.Value()) {
		p := new(pb.Period)
		if err := p.UnmarshalVT(it.Value()); err != nil {
			return fmt.Errorf("%w: clicks of a link: %w", fsm.ErrCorrupt, err)
		}

		if size >= maxScanned {
			resp.NextHour = p.FirstHour
			to = p.FirstHour
			break
		}
		resp.Periods = append(resp.Periods, p)
	}

	// Add the recent visits, which have not been rolled up yet.
	for _, visit := range visits {
		first := firstHour(length, visit.Hour)
		if first+length <= from || first >= to {
			continue
		}

		i, found := slices.BinarySearchFunc(resp.Periods, first, func(p *pb.Period, hour uint32) int { return cmp.Compare(p.FirstHour, hour) })
		if !found {
			resp.Periods = slices.Insert(resp.Periods, i, &pb.Period{FirstHour: first, Hours: length})
		}
		addVisit(resp.Periods[i], visit)
	}

	return it.Err()
}
