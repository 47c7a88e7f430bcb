package query

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"github.com/tidwall/gjson"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// schema is the analysis that lists, for each event name, the top-level properties that occur in such events.
type schema struct {
	selected    condition
	rows        map[property]*usage
	bytes       int
	seen        int // events so far
	isTruncated bool
}

type property struct{ event, name string }

type usage struct {
	types       []string
	events      uint32
	first, last int64
	// lastEvent is the value of schema.seen when the property was last counted, so that a duplicate key in one event counts once.
	lastEvent int
}

func planSchema(p *planner, req *pb.ActivityQuestion) analysis {
	p.columns |= event.Name | event.Properties
	return &schema{selected: p.condition(req.Event, nil), rows: make(map[property]*usage)}
}

func (s *schema) add(e *event.Event, matches bool) {
	if !matches || !s.selected.matches(e) {
		return
	}

	s.seen++
	for name, value := range gjson.Parse(e.Properties).ForEach {
		u := s.rows[property{e.Name, name.Str}]
		if u == nil && (len(s.rows) == maxRows || s.bytes > serve.MaxPageBytes) {
			s.isTruncated = true
			continue
		}

		if u == nil {
			u = &usage{first: e.Time}
			s.rows[property{strings.Clone(e.Name), strings.Clone(name.Str)}] = u
			s.bytes += rowCost + len(e.Name) + len(name.Str)
		}

		if u.lastEvent == s.seen {
			continue
		}

		u.events++
		u.first = min(u.first, e.Time)
		u.last = max(u.last, e.Time)
		u.lastEvent = s.seen

		if t := typeOf(value); !slices.Contains(u.types, t) {
			u.types = append(u.types, t)
		}
	}
}

func typeOf(value gjson.Result) string {
	switch {
	case value.Type == gjson.String:
		return "string"
	case value.Type == gjson.Number:
		return "number"
	case value.Type == gjson.Null:
		return "null"
	case value.IsBool():
		return "boolean"
	case value.IsArray():
		return "array"
	}
	return "object"
}

func (*schema) endPartition() {}

func (s *schema) size() (int, error) { return s.bytes, nil }

func (s *schema) result(ctx context.Context, into *pb.ActivityAnswer) error {
	if s.isTruncated {
		serve.Warnf(ctx, "there are too many properties, so some are left out: ask for one event")
	}

	for p, u := range s.rows {
		slices.Sort(u.types)
		into.Schema = append(into.Schema, &pb.ActivitySchemaRow{
			Event: p.event, Property: p.name, Types: u.types, Events: u.events, FirstSeen: event.Timestamp(u.first), LastSeen: event.Timestamp(u.last),
		})
	}

	slices.SortFunc(into.Schema, func(a, b *pb.ActivitySchemaRow) int {
		return cmp.Or(strings.Compare(a.Event, b.Event), strings.Compare(a.Property, b.Property))
	})
	return nil
}
