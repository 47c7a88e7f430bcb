package links

import (
	"cmp"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm"
)

// listPeriods returns a page of the periods of a link, including its recent visits.
func listPeriods(v *fsm.View, q *pb.PeriodsQuery) (*pb.Periods, error) {
	head, headErr := heads.Get(v, "")
	l, err := byRef(v, q.Ref)
	id := l.GetPrivate().GetStatsId()

	clicked := head.GetRetentionDays() != 0 || id != 0 || len(l.GetPrivate().GetRecentVisits()) > 0
	if err := cmp.Or(headErr, err); err != nil || !clicked {
		return &pb.Periods{LinkClicks: l.GetClicks()}, err // without an error, the shard has not had a click yet
	}

	visits, err := recentVisits(l.GetPrivate())
	if err != nil {
		return nil, err
	}

	r := &pb.Periods{LinkClicks: l.GetClicks(), KeptFrom: keptFrom(head, oneDay, v.Now())}
	if q.AllTime {
		if r.AllTime, err = periods.Get(v, periodKey(id, allTime, 0)); err != nil {
			return nil, err
		}
		r.AllTime = cmp.Or(r.AllTime, new(pb.Period))
		for _, visit := range visits {
			addVisit(r.AllTime, visit)
		}
	}

	from, split := max(q.FromHour, r.KeptFrom), q.ToHour // days before split, hours from then on
	if q.Hourly {
		split = min(split, keptFrom(head, oneHour, v.Now()))
	}

	if err := appendPeriods(v, r, id, visits, oneDay, from, split); err != nil || r.NextHour != 0 {
		return r, err
	}
	return r, appendPeriods(v, r, id, visits, oneHour, max(from, split), q.ToHour)
}

// appendPeriods appends the periods of one length that overlap the hours [from, to), until the page is full.
func appendPeriods(v *fsm.View, r *pb.Periods, statsID uint64, visits []*pb.Visit, length, from, to uint32) error {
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
			r.NextHour = p.FirstHour
			to = p.FirstHour
			break
		}
		r.Periods = append(r.Periods, p)
	}

	for _, visit := range visits {
		first := firstHour(length, visit.Hour)
		if first+length <= from || first >= to {
			continue
		}

		i, found := slices.BinarySearchFunc(r.Periods, first, func(p *pb.Period, hour uint32) int { return cmp.Compare(p.FirstHour, hour) })
		if !found {
			r.Periods = slices.Insert(r.Periods, i, &pb.Period{FirstHour: first, Hours: length})
		}
		addVisit(r.Periods[i], visit)
	}

	return it.Err()
}
