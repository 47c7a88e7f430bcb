// Package rules stores recording and alerting rules, evaluates them, and sends their alerts to receivers.
//
// Rule files and receivers are settings in the catalog. Each rule group hashes to a slot, and is evaluated by the leader of the shard
// that owns the slot. A tick is one scheduled evaluation of a group. The state after each tick is committed to the shard before any
// notification is sent, so a new leader continues where the old one stopped.
package rules

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"hash/crc32"
	"log/slog"
	"maps"
	"strings"
	"sync"
	"time"

	"github.com/prometheus/common/model"
	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/rulefmt"
	"go.yaml.in/yaml/v3"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/query"
)

const (
	// maxYAML is the size limit of a file in bytes. After YAML aliases are expanded, the file may be at most maxGrowth times its
	// original size. In that calculation each rule has an overhead of ruleCost bytes.
	maxYAML, maxGrowth, ruleCost = 120 << 10, 16, 200
	// maxFiles limits the files per database, maxGroups the groups per file, and maxRules the rules per group.
	maxFiles, maxGroups, maxRules = 100, 100, 200

	defaultInterval, minInterval, maxInterval = time.Minute, time.Second, 24 * time.Hour
	// maxOffset limits query_offset, so that the backdated samples of recording rules are not rejected as too old.
	maxOffset = 12 * time.Hour
)

// FileSettings is the catalog setting kind for rule files. Settings are named by container.ChildKey.
var FileSettings = serve.SettingKind[pb.StoredMetricRuleFile, *pb.StoredMetricRuleFile]{
	Name: "metric rule file",
	Validate: func(s *pb.StoredMetricRuleFile) bool {
		_, err := parse(s.File.GetYaml())
		return err == nil
	},
}

// Group is a rule group. It is immutable.
type Group struct {
	File, Name       string
	Interval, Offset time.Duration
	Limit            int
	Rules            []*Rule

	stored *pb.StoredMetricRuleFile
	// since is when the group's file was last updated, in Unix milliseconds.
	since int64
}

func (g *Group) isPaused() bool { return g.stored.Paused }

// share returns the account that stored the group's rule file. The group's work counts against that account's fair share.
func (g *Group) share() string { return g.stored.Share }

// withoutRules returns a copy of g with no rules. It stands in for a removed group until that group's alerts are resolved.
func (g *Group) withoutRules(now int64) *Group {
	const interval = 15 * time.Second
	stored := &pb.StoredMetricRuleFile{Share: g.share()}
	return &Group{File: g.File, Name: g.Name, Interval: min(g.Interval, interval), Offset: g.Offset, stored: stored, since: now}
}

// Rule is a recording or alerting rule. Its labels include those of its group.
type Rule struct {
	rulefmt.Rule
	// Key is unique within the group. It starts with the rule's identity; see identityOf.
	Key string
}

// identityOf returns the hash of a rule's name and labels, given its key.
func identityOf(key string) string {
	identity, _, _ := strings.Cut(key, "-")
	return identity
}

// Name returns the name of the recorded metric or of the alert.
func (r *Rule) Name() string { return cmp.Or(r.Record, r.Alert) }

// checkSize rejects a rule file that is too large, either as written or after YAML alias expansion. It does not parse expressions.
func checkSize(text string) error {
	if len(text) > maxYAML {
		return errors.New("it has more than 120 KiB: divide it")
	}

	var file rulefmt.RuleGroups
	if err := yaml.Unmarshal([]byte(text), &file); err != nil {
		return err
	}
	if len(file.Groups) == 0 || len(file.Groups) > maxGroups {
		return fmt.Errorf("it needs 1 to %d groups", maxGroups)
	}

	size := 0
	for _, g := range file.Groups {
		for _, r := range g.Rules {
			size += ruleCost + len(g.Name) + len(r.Record) + len(r.Alert) + len(r.Expr) + sizeOf(g.Labels) + sizeOf(r.Labels) + sizeOf(r.Annotations)
			if len(g.Rules) > maxRules || len(r.Expr) > query.MaxLength || size > maxGrowth*len(text) {
				return fmt.Errorf("group %.64q: a group has at most %d rules, an expression 16 KiB, and aliases make a file at most %d times as large", g.Name, maxRules, maxGrowth)
			}
		}
	}

	return nil
}

func sizeOf(texts map[string]string) (size int) {
	for name, value := range texts {
		size += len(name) + len(value)
	}
	return size
}

// parse parses a rule file. The caller must set the file-related fields of the returned groups.
func parse(text string) (groups []*Group, _ error) {
	if err := checkSize(text); err != nil {
		return nil, err
	}

	file, problems := rulefmt.Parse([]byte(text), false, model.UTF8Validation, query.Parser(), slog.New(slog.DiscardHandler))
	if len(problems) > 0 {
		return nil, problems[0]
	}
	if hasSecondDocument(text) {
		return nil, errors.New("it has several documents, of which only the first would count: use a file for each")
	}

	for _, from := range file.Groups {
		g, err := newGroup(from)
		if err != nil {
			return nil, fmt.Errorf("group %.64q: %w", from.Name, err)
		}
		groups = append(groups, g)
	}
	return groups, nil
}

func hasSecondDocument(text string) bool {
	var first, second any
	d := yaml.NewDecoder(strings.NewReader(text))
	return d.Decode(&first) == nil && d.Decode(&second) == nil && second != nil
}

func newGroup(from rulefmt.RuleGroup) (*Group, error) {
	g := &Group{Name: from.Name, Interval: cmp.Or(time.Duration(from.Interval), defaultInterval), Limit: from.Limit}
	if from.QueryOffset != nil {
		g.Offset = time.Duration(*from.QueryOffset)
	}
	if g.Interval < minInterval || g.Interval > maxInterval || g.Offset > maxOffset {
		return nil, errors.New("interval must be 1s to 1d, and query_offset at most 12h")
	}

	seen := make(map[string]int)
	for i, r := range from.Rules {
		own := r.Labels
		r.Labels = make(map[string]string)
		maps.Copy(r.Labels, from.Labels)
		maps.Copy(r.Labels, own)

		rule := &Rule{Rule: r}
		if err := checkRule(rule); err != nil {
			return nil, fmt.Errorf("rule %d: %w", i+1, err)
		}

		identity := fmt.Sprintf("%x", labels.StableHash(labels.NewBuilder(labels.FromMap(r.Labels)).Set(model.MetricNameLabel, rule.Name()).Labels()))
		key := fmt.Sprintf("%s-%x", identity, crc32.ChecksumIEEE([]byte(r.Expr)))
		seen[key]++
		rule.Key = fmt.Sprint(key, "-", seen[key])
		g.Rules = append(g.Rules, rule)
	}

	return g, nil
}

func checkRule(r *Rule) error {
	if problem := ingest.CheckName([]byte(r.Name())); problem != "" {
		return errors.New(problem)
	}
	if r.Alert == "" {
		return nil
	}

	for _, texts := range []map[string]string{r.Labels, r.Annotations} {
		for name, text := range texts {
			if _, err := instrument(text); err != nil {
				return fmt.Errorf("the template of %.64q: %w", name, err)
			}
		}
	}
	return nil
}

// Files holds the rule files of all databases. It is safe for concurrent use.
type Files struct {
	node      serve.Node
	settings  *serve.Settings[pb.StoredMetricRuleFile, *pb.StoredMetricRuleFile]
	databases *database.Set

	mu     sync.Mutex
	parsed map[string]parsedFile // by the name of the setting
}

type parsedFile struct {
	revision uint64
	groups   []*Group
}

// OpenFiles watches the files.
func OpenFiles(env serve.Env, databases *database.Set) (*Files, error) {
	settings, err := FileSettings.Open(env)
	return &Files{node: env.Node, settings: settings, databases: databases, parsed: make(map[string]parsedFile)}, err
}

// Cap returns the limit on the number of rule files.
func (f *Files) Cap() serve.Cap { return f.settings.Cap("metric_rule_files", catalog.MaxSettings) }

// groupsIn returns the groups of the given rule files. Parsed files are cached by revision.
func (f *Files) groupsIn(settings []serve.Setting[*pb.StoredMetricRuleFile]) (all []*Group) {
	f.mu.Lock()
	defer f.mu.Unlock()

	maps.DeleteFunc(f.parsed, func(name string, _ parsedFile) bool {
		_, exists := f.settings.Get(name)
		return !exists
	})

	for _, s := range settings {
		if f.parsed[s.Name].revision != s.Revision {
			groups, _ := parse(s.Value.File.Yaml) // validated before it was stored
			for _, g := range groups {
				g.File = s.Value.File.Name
				g.stored = s.Value
				g.since = int64(s.Updated)
			}
			f.parsed[s.Name] = parsedFile{s.Revision, groups}
		}
		all = append(all, f.parsed[s.Name].groups...)
	}

	return all
}

// Put implements PutRules for a request whose database is already resolved.
func (f *Files) Put(ctx context.Context, req *pb.MetricRuleFile) (*pb.MetricRuleFile, error) {
	if err := cmp.Or(database.CheckSettingName(req.Name), f.settings.CatchUp(ctx)); err != nil {
		return nil, err
	}

	groups, err := parse(req.Yaml)
	if err != nil {
		return nil, serve.Invalidf("the rule file: %.1000v", err)
	}

	file := &pb.MetricRuleFile{Database: req.Database, Name: req.Name, Yaml: req.Yaml}
	for _, g := range groups {
		if err := serve.CheckLongText("the name of a group", g.Name, database.MaxMetricName); err != nil {
			return nil, err
		}
		file.Groups = append(file.Groups, g.Name)
	}

	key := container.ChildKey(req.Database, req.Name)
	old, exists := f.settings.Get(key)
	stored := &pb.StoredMetricRuleFile{File: file, Id: old.Value.GetId(), By: serve.Author(ctx, f.node), Share: access.From(ctx).AccountName()}

	if !exists {
		if len(container.Children(f.settings.All(), req.Database)) >= maxFiles {
			return nil, serve.Invalidf("a database has at most %d rule files: delete one first", maxFiles)
		}
		if err := container.CheckChildFairShare(f.settings, tenant.From(ctx, serve.Write, database.Area)); err != nil {
			return nil, err
		}
		stored.Id = []byte(rand.Text())
	}

	if _, err := f.databases.GetOrCreate(ctx, req.Database); err != nil {
		return nil, err
	}

	_, err = f.settings.Put(ctx, key, stored, serve.AnyRevision)
	return file, err
}

// Get implements GetRules for a request whose database is already resolved.
func (f *Files) Get(ctx context.Context, req *pb.MetricSettingRequest) (*pb.MetricRuleFile, error) {
	key := container.ChildKey(req.Database, req.Name)
	if err := cmp.Or(database.CheckSettingName(req.Name), f.settings.Await(ctx, key)); err != nil {
		return nil, err
	}

	stored, exists := f.settings.Get(key)
	if !exists {
		return nil, serve.Errorf(serve.NotFound, "the database %q has no rule file %q", req.Database, req.Name)
	}

	file := withoutYAML(stored.Value.File)
	file.Yaml = stored.Value.File.Yaml
	return file, nil
}

func withoutYAML(f *pb.MetricRuleFile) *pb.MetricRuleFile {
	return &pb.MetricRuleFile{Database: f.Database, Name: f.Name, Groups: f.Groups}
}

// Delete implements DeleteRules for a request whose database is already resolved.
func (f *Files) Delete(ctx context.Context, req *pb.MetricSettingRequest) (*pb.DeletedMetricItem, error) {
	if err := database.CheckSettingName(req.Name); err != nil {
		return nil, err
	}
	return &pb.DeletedMetricItem{}, f.settings.Delete(ctx, container.ChildKey(req.Database, req.Name))
}

// DeleteAll deletes the files of a database.
func (f *Files) DeleteAll(ctx context.Context, name string, deletedAt fsm.Time) error {
	return container.DeleteChildren(ctx, f.settings, name, deletedAt)
}

// List implements ListRules for a request whose database is already resolved.
func (f *Files) List(_ context.Context, req *pb.MetricDatabaseRequest) (*pb.MetricRuleFiles, error) {
	resp := &pb.MetricRuleFiles{}
	for _, stored := range container.Children(f.settings.All(), req.Database) {
		resp.Files = append(resp.Files, withoutYAML(stored.Value.File))
	}
	return resp, nil
}

// Effects returns a serve.Effect for each rule file whose author satisfies the predicate by.
func (f *Files) Effects(by func(author string) bool) (effects []serve.Effect) {
	for _, stored := range f.settings.All() {
		if s := stored.Value; by(s.By) {
			effects = append(effects, serve.Effect{
				Area: database.Area, Scope: s.File.Database, Kind: "rule file", Name: s.File.Name, CreatedBy: s.By, Paused: s.Paused,
				Pause: func(ctx context.Context) error {
					paused := proto.CloneOf(s)
					paused.Paused = true
					_, err := f.settings.Put(ctx, stored.Name, paused, stored.Revision)
					return err
				},
			})
		}
	}

	return effects
}
