package database

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

const (
	defaultSeries, maxSeries = 100_000, 1_000_000
	maxDays                  = 36_500
	// maxClasses limits the classes per database, and maxMatches the patterns per class.
	maxClasses, maxMatches = 100, 64
)

// Classes is the catalog setting kind for metric classes. Settings are named by container.ChildKey.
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

	c.Add(check.OneOf("priority", req.Priority, pb.Normal, pb.Low))

	c.Between("max_series", float64(req.MaxSeries), 1, maxSeries)
	for _, days := range daysOf(req.KeepDays) {
		c.Between("an entry of keep_days", float64(**days), 0, maxDays)
	}

	if newClass(req).MaxRetentionFrom(0) == 0 {
		c.Failf("keep_days keeps nothing: give at least one resolution a day")
	}
	return c.Err
}

// classTable maps the match patterns of one database to their classes.
type classTable map[string]*Class

// add adds the patterns of a class, which may be nil.
func (t classTable) add(stored *pb.MetricClass) {
	class := newClass(stored)
	for _, pattern := range stored.GetMatch() {
		t[pattern] = class
	}
}

// find returns the class of a metric, or nil. An exact match wins, then the longest matching prefix.
func (t classTable) find(metric string) *Class {
	if class := t[metric]; class != nil || len(t) == 0 {
		return class
	}

	pattern := append(make([]byte, 0, MaxMetricName+1), metric...)
	for n := len(metric); n >= 0; n-- {
		if class := t[string(append(pattern[:n], '*'))]; class != nil {
			return class
		}
	}
	return nil
}

// classIndex is a lookup table built from one snapshot of the class settings.
type classIndex struct {
	snapshot   []serve.Setting[*pb.MetricClass]
	fallback   *Class
	byDatabase map[string]classTable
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

	s.index = &classIndex{all, newClass(nil), make(map[string]classTable)}
	for _, setting := range all {
		database := setting.Value.Database
		if s.index.byDatabase[database] == nil {
			s.index.byDatabase[database] = make(classTable)
		}
		s.index.byDatabase[database].add(setting.Value)
	}

	return s.index
}

// ClassOf returns the class of a metric, or the default class if none matches. The caller must not modify the result.
func (s *Set) ClassOf(database, metric string) *Class {
	index := s.currentClasses()
	return cmp.Or(index.byDatabase[database].find(metric), index.fallback)
}

// PutClass implements the RPC for a request whose database is already resolved.
func (s *Set) PutClass(ctx context.Context, req *pb.MetricClass) (*pb.MetricClass, error) {
	if err := checkClass(req); err != nil {
		return nil, err
	}

	old, stored, err := s.classes.Swap(ctx, container.ChildKey(req.Database, req.Name), func(serve.Setting[*pb.MetricClass]) (*pb.MetricClass, error) {
		if err := s.checkClassConflictsAndLimits(ctx, req); err != nil {
			return nil, err
		}
		_, err := s.GetOrCreate(ctx, req.Database)
		return withDefaults(req), err
	})
	if err != nil {
		return nil, err
	}

	s.warnIfRetentionShrinks(ctx, req.Database, req.Name, old.Value, stored.Value)
	return stored.Value, nil
}

// checkClassConflictsAndLimits rejects a class that repeats a pattern of another class, or that would exceed a limit on the number of classes.
func (s *Set) checkClassConflictsAndLimits(ctx context.Context, req *pb.MetricClass) error {
	others := container.Children(s.classes.All(), req.Database)
	for _, other := range others {
		i := slices.IndexFunc(req.Match, func(pattern string) bool { return slices.Contains(other.Value.Match, pattern) })
		if i >= 0 && other.Value.Name != req.Name {
			return serve.Errorf(serve.Conflict, "the class %q matches %q already: change that one first", other.Value.Name, req.Match[i])
		}
	}

	if _, exists := s.classes.Get(container.ChildKey(req.Database, req.Name)); exists {
		return nil
	}
	if len(others) >= maxClasses {
		return serve.Invalidf("a database has at most %d classes: delete one first", maxClasses)
	}
	return container.CheckChildFairShare(s.classes, tenant.From(ctx, serve.Write, Area))
}

// warnIfRetentionShrinks warns the client if replacing the named class shortens the retention of any metric. old is nil for a new
// class, and next is nil for a deleted one.
func (s *Set) warnIfRetentionShrinks(ctx context.Context, database, name string, old, next *pb.MetricClass) {
	index := s.currentClasses()
	tableWith := func(class *pb.MetricClass) classTable {
		t := make(classTable)
		maps.Copy(t, index.byDatabase[database])
		maps.DeleteFunc(t, func(_ string, c *Class) bool { return c.Name == name })
		t.add(class)
		return t
	}
	before := tableWith(old)
	after := tableWith(next)

	// A pattern, taken as a metric name, stands for the metrics that match it and no more specific pattern.
	for _, pattern := range slices.Concat(old.GetMatch(), next.GetMatch()) {
		if lost := shortenedLevels(cmp.Or(before.find(pattern), index.fallback), cmp.Or(after.find(pattern), index.fallback)); lost != "" {
			serve.Warnf(ctx, "the retention of %q becomes shorter: older samples are hidden now, and deleted within hours (%s)", pattern, lost)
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
	if err := s.classes.Await(ctx, container.ChildKey(req.Database, req.Name)); err != nil {
		return nil, err
	}

	stored, exists := s.classes.Get(container.ChildKey(req.Database, req.Name))
	if !exists {
		return nil, errNoClass(req)
	}
	return proto.CloneOf(stored.Value), nil
}

func errNoClass(req *pb.MetricSettingRequest) error {
	return serve.Errorf(serve.NotFound, "the database %q has no class %q", req.Database, req.Name)
}

// DeleteClass implements the RPC for a request whose database is already resolved.
func (s *Set) DeleteClass(ctx context.Context, req *pb.MetricSettingRequest) (*pb.DeletedMetricItem, error) {
	if err := CheckSettingName(req.Name); err != nil {
		return nil, err
	}

	old, _, err := s.classes.Swap(ctx, container.ChildKey(req.Database, req.Name), func(old serve.Setting[*pb.MetricClass]) (*pb.MetricClass, error) {
		if old.Value == nil {
			return nil, errNoClass(req)
		}
		return nil, nil
	})
	if err != nil {
		return nil, err
	}

	s.warnIfRetentionShrinks(ctx, req.Database, req.Name, old.Value, nil)
	return &pb.DeletedMetricItem{}, nil
}

// ListClasses implements the RPC for a request whose database is already resolved.
func (s *Set) ListClasses(_ context.Context, req *pb.MetricDatabaseRequest) (*pb.MetricClasses, error) {
	resp := &pb.MetricClasses{}
	for _, stored := range container.Children(s.classes.All(), req.Database) {
		resp.Classes = append(resp.Classes, proto.CloneOf(stored.Value))
	}
	return resp, nil
}
