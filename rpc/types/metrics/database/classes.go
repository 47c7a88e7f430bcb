package database

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

const (
	defaultSeries, maxSeries = 100_000, 1_000_000
	maxDays                  = 36_500
	// maxClasses limits the classes per database, and maxMatches the patterns per class.
	maxClasses, maxMatches = 100, 64
)

// Classes is the catalog setting kind for metric classes. Settings are named by Key.
var Classes = serve.SettingKind[pb.MetricClass, *pb.MetricClass]{
	Name:     "metric class",
	Validate: func(c *pb.MetricClass) bool { return checkClass(c) == nil },
}

// Class is the policy for a set of metrics: their priority, cardinality limit and retention.
type Class struct {
	// Name is empty for the default class.
	Name        string
	LowPriority bool
	MaxSeries   uint32
	// Retention is indexed by resolution level (0 is raw, higher levels are coarser rollups), and is in milliseconds. Queries skip
	// levels whose retention is 0.
	Retention [machine.NumLevels]int64
}

// MaxRetentionFrom returns the longest retention, in milliseconds, among the given level and all coarser levels.
func (c *Class) MaxRetentionFrom(level int) int64 { return slices.Max(c.Retention[level:]) }

// daysOf returns pointers to the fields of r, indexed by level.
func daysOf(r *pb.MetricRetention) [machine.NumLevels]**uint32 {
	return [...]**uint32{&r.Raw, &r.M1, &r.M5, &r.H1, &r.D1}
}

// withDefaults returns a copy of req with defaults filled in for unset fields.
func withDefaults(req *pb.MetricClass) *pb.MetricClass {
	c := &pb.MetricClass{
		Priority: pb.Normal, MaxSeries: defaultSeries,
		KeepDays: &pb.MetricRetention{Raw: new(uint32(15)), M1: new(uint32(15)), M5: new(uint32(90)), H1: new(uint32(730)), D1: new(uint32(2557))},
	}
	proto.Merge(c, req)
	return c
}

func newClass(req *pb.MetricClass) *Class {
	req = withDefaults(req)
	c := &Class{Name: req.Name, LowPriority: req.Priority == pb.Low, MaxSeries: req.MaxSeries}
	for level, days := range daysOf(req.KeepDays) {
		c.Retention[level] = int64(**days) * machine.Day
	}
	return c
}

func checkClass(req *pb.MetricClass) error {
	req = withDefaults(req)
	var c check.Fields
	c.Add(CheckSettingName(req.Name))
	c.Between("the number of entries in match", float64(len(req.Match)), 1, maxMatches)

	for _, pattern := range req.Match {
		c.Add(check.Name("an entry of match", pattern, MaxMetricName))
		if strings.Contains(strings.TrimSuffix(pattern, "*"), "*") {
			c.Failf("match %.64q: * can only be at the end", pattern)
		}
	}

	if req.Priority != pb.Normal && req.Priority != pb.Low {
		c.Failf("priority %.64q: use normal or low", req.Priority)
	}

	c.Between("max_series", float64(req.MaxSeries), 1, maxSeries)
	for _, days := range daysOf(req.KeepDays) {
		c.Between("an entry of keep_days", float64(**days), 0, maxDays)
	}

	if newClass(req).MaxRetentionFrom(0) == 0 {
		c.Failf("keep_days keeps nothing: give at least one resolution a day")
	}
	return c.Err
}

// classIndex is a lookup table built from one snapshot of the class settings.
type classIndex struct {
	snapshot []serve.Setting[*pb.MetricClass]
	fallback *Class
	// byDatabase maps a database name and a match pattern to the class.
	byDatabase map[string]map[string]*Class
}

// currentClasses returns the class index, rebuilding it if the settings have changed.
func (s *Set) currentClasses() *classIndex {
	s.mu.Lock()
	defer s.mu.Unlock()

	all := s.classes.All()
	old := s.index
	isSame := len(all) == len(old.snapshot) && (len(all) == 0 || &all[0] == &old.snapshot[0]) // every change allocates a new slice
	if isSame && old.fallback != nil {
		return old
	}

	s.index = &classIndex{all, newClass(nil), make(map[string]map[string]*Class)}
	for _, setting := range all {
		byMatch, class := s.index.byDatabase[setting.Value.Database], newClass(setting.Value)
		if byMatch == nil {
			byMatch = make(map[string]*Class)
			s.index.byDatabase[setting.Value.Database] = byMatch
		}

		for _, pattern := range setting.Value.Match {
			byMatch[pattern] = class
		}
	}

	return s.index
}

// ClassOf returns the class of a metric. An exact match wins, then the longest matching prefix, then the default class. The caller
// must not modify the result.
func (s *Set) ClassOf(database, metric string) *Class {
	index := s.currentClasses()
	byMatch := index.byDatabase[database]
	if class := byMatch[metric]; class != nil || byMatch == nil {
		return cmp.Or(class, index.fallback)
	}

	pattern := append(make([]byte, 0, MaxMetricName+1), metric...)
	for n := len(metric); n >= 0; n-- {
		if class := byMatch[string(append(pattern[:n], '*'))]; class != nil {
			return class
		}
	}
	return index.fallback
}

// PutClass implements the RPC for a request whose database is already resolved.
func (s *Set) PutClass(ctx context.Context, req *pb.MetricClass) (*pb.MetricClass, error) {
	if err := checkClass(req); err != nil {
		return nil, err
	}
	if err := s.classes.CatchUp(ctx); err != nil {
		return nil, err
	}
	if err := s.checkClassConflictsAndLimits(ctx, req); err != nil {
		return nil, err
	}

	d, err := s.GetOrCreate(ctx, req.Database)
	if err != nil {
		return nil, err
	}

	s.warnIfRetentionShrinks(ctx, d, req)
	req = withDefaults(req)
	_, err = s.classes.Put(ctx, Key(req.Database, req.Name), req, serve.AnyRevision)
	return req, err
}

// checkClassConflictsAndLimits rejects a class that repeats a pattern of another class, or that would exceed a limit on the number of classes.
func (s *Set) checkClassConflictsAndLimits(ctx context.Context, req *pb.MetricClass) error {
	others := SettingsOf(s.classes.All(), req.Database)
	for _, other := range others {
		i := slices.IndexFunc(req.Match, func(pattern string) bool { return slices.Contains(other.Value.Match, pattern) })
		if i >= 0 && other.Value.Name != req.Name {
			return serve.Errorf(serve.Conflict, "the class %q matches %q already: change that one first", other.Value.Name, req.Match[i])
		}
	}

	if _, exists := s.classes.Get(Key(req.Database, req.Name)); exists {
		return nil
	}
	if len(others) >= maxClasses {
		return serve.Invalidf("a database has at most %d classes: delete one first", maxClasses)
	}
	return s.classes.CheckFairShare(OwnedBy[*pb.MetricClass](ctx, serve.Write))
}

// warnIfRetentionShrinks warns the client if the class shortens the current retention of its metrics at any resolution.
func (s *Set) warnIfRetentionShrinks(ctx context.Context, d Database, req *pb.MetricClass) {
	next := newClass(req)
	for _, pattern := range req.Match {
		if lost := shortenedLevels(s.ClassOf(d.Name, strings.TrimSuffix(pattern, "*")), next); lost != "" {
			serve.Warnf(ctx, "the retention of %q becomes shorter: older samples are hidden now, and deleted within hours (%s)", pattern, lost)
			return
		}
	}
}

// shortenedLevels describes the levels at which next has a shorter retention than old. It returns "" if there are none.
func shortenedLevels(old, next *Class) string {
	var lost []string
	for level, name := range [machine.NumLevels]string{"raw", "m1", "m5", "h1", "d1"} {
		if next.Retention[level] < old.Retention[level] {
			lost = append(lost, fmt.Sprintf("%s: %d days instead of %d", name, next.Retention[level]/machine.Day, old.Retention[level]/machine.Day))
		}
	}
	return strings.Join(lost, ", ")
}

// GetClass implements the RPC for a request whose database is already resolved.
func (s *Set) GetClass(ctx context.Context, req *pb.MetricSettingRequest) (*pb.MetricClass, error) {
	if err := CheckSettingName(req.Name); err != nil {
		return nil, err
	}
	if err := s.classes.Await(ctx, Key(req.Database, req.Name)); err != nil {
		return nil, err
	}

	stored, exists := s.classes.Get(Key(req.Database, req.Name))
	if !exists {
		return nil, serve.Errorf(serve.NotFound, "the database %q has no class %q", req.Database, req.Name)
	}
	return proto.CloneOf(stored.Value), nil
}

// DeleteClass implements the RPC for a request whose database is already resolved.
func (s *Set) DeleteClass(ctx context.Context, req *pb.MetricSettingRequest) (*pb.DeletedMetricItem, error) {
	old, err := s.GetClass(ctx, req)
	if err != nil {
		return nil, err
	}

	if err := s.classes.Delete(ctx, Key(req.Database, req.Name)); err != nil {
		return nil, err
	}
	if lost := shortenedLevels(newClass(old), s.ClassOf(req.Database, strings.TrimSuffix(old.Match[0], "*"))); lost != "" {
		serve.Warnf(ctx, "the retention of its metrics becomes shorter: older samples are deleted within hours (%s)", lost)
	}
	return &pb.DeletedMetricItem{}, nil
}

// ListClasses implements the RPC for a request whose database is already resolved.
func (s *Set) ListClasses(_ context.Context, req *pb.MetricDatabaseRequest) (*pb.MetricClasses, error) {
	resp := &pb.MetricClasses{}
	for _, stored := range SettingsOf(s.classes.All(), req.Database) {
		resp.Classes = append(resp.Classes, proto.CloneOf(stored.Value))
	}
	return resp, nil
}
