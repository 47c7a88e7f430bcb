// Package project manages activity projects. A project is a named container for events, and is stored as a setting in the catalog.
package project

import (
	"context"
	"crypto/sha256"
	"math"
	"strings"
	"sync"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Area is the grant area for activity events. Grants in it refer to projects by name.
const Area = "activity"

const secretSize = 32

// Settings is the kind of catalog setting that stores the projects, keyed by name.
var Settings = serve.SettingKind[pb.StoredActivityProject, *pb.StoredActivityProject]{
	Name: "activity project",
	Validate: func(s *pb.StoredActivityProject) bool {
		return s.Project != nil && len(s.Id) == pages.OwnerSize && len(s.Secret) == secretSize && checkSettings(s.Project) == nil
	},
}

// Project is this node's cached view of one project. It is safe for concurrent use.
type Project struct {
	// Settings must not be changed.
	Settings *pb.ActivityProject
	// Partitions has the ids of its partitions.
	Partitions [][]byte

	stored *pb.StoredActivityProject

	mu sync.Mutex
	// paidUntil is the theoretical arrival time of the write key's rate limiter (GCRA).
	paidUntil time.Time
}

func newProject(stored *pb.StoredActivityProject) *Project {
	p := &Project{Settings: stored.Project, stored: stored, Partitions: make([][]byte, stored.Project.GetPartitions())}
	for i := range p.Partitions {
		p.Partitions[i] = pages.Partition(stored.Id, i, len(p.Partitions))
	}
	return p
}

// ID returns the project's unique id. A later project with the same name gets a different id.
func (p *Project) ID() []byte { return p.stored.Id }

// Secret returns the project's secret key, which is used for keyed hashes and as the fallback for signing export URLs.
func (p *Project) Secret() []byte { return p.stored.Secret }

// PartitionOf returns the index of the partition for a device.
func (p *Project) PartitionOf(deviceID string) int {
	return int(xxh3.HashString(deviceID) % uint64(len(p.Partitions)))
}

// Hash is a keyed hash that replaces an id where the id must not be stored. Only the cluster can compute it.
type Hash [machine.HashSize]byte

// Purpose provides domain separation for hashes. Its values are part of the stored format.
type Purpose byte

// Each kind of hashed value has its own Purpose.
const (
	ForUser   Purpose = 'u'
	ForDevice Purpose = 'd'
	ForNewID  Purpose = 'n'
)

// Hash returns the hash of text, keyed with the project's secret and purpose.
func (p *Project) Hash(purpose Purpose, text string) Hash {
	keyed := append(append(make([]byte, 0, 128), p.stored.Secret...), byte(purpose))
	sum := sha256.Sum256(append(keyed, text...))
	return Hash(sum[:])
}

// RetentionCutoff returns the time before which events have expired as of now. Both are Unix milliseconds.
func (p *Project) RetentionCutoff(now int64) int64 {
	days := time.Duration(p.Settings.GetRetentionDays())
	if days == 0 {
		return math.MinInt64
	}
	return now - (days * 24 * time.Hour).Milliseconds()
}

const (
	// burst is the rate limiter's burst allowance: a write key may send this much time's worth of events at once.
	burst = time.Second
	// maxDebt caps how far paidUntil can be in the future, so that one huge request cannot lock out the write key's other senders
	// for longer than this.
	maxDebt = time.Minute
)

// RetryAfter returns how long the write key must wait before this node accepts another batch.
func (p *Project) RetryAfter() time.Duration {
	p.mu.Lock()
	defer p.mu.Unlock()
	return max(time.Until(p.paidUntil.Add(-burst)), 0)
}

// Charge counts events against the write key's rate limit. The balance may go negative, so that a batch of any size can be
// admitted.
func (p *Project) Charge(events int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	debt := max(time.Until(p.paidUntil), 0) + time.Duration(events)*time.Second/time.Duration(p.Settings.GetEventsPerSecond())
	p.paidUntil = time.Now().Add(min(debt, maxDebt))
}

// Set is this node's view of all projects. It is safe for concurrent use.
type Set struct {
	node       serve.Node
	hasBucket  bool
	settings   *serve.Settings[pb.StoredActivityProject, *pb.StoredActivityProject]
	containers container.Set[pb.StoredActivityProject, *pb.StoredActivityProject, *pb.ActivityProject]

	mu    sync.Mutex
	index *index
}

// index provides lookups in one snapshot of the settings. It omits projects that are being deleted.
type index struct {
	source              []serve.Setting[*pb.StoredActivityProject]
	byName, byKey, byID map[string]*Project
}

// Open returns a Set that watches the projects in the catalog.
func Open(env serve.Env, hasBucket bool) (*Set, error) {
	settings, err := Settings.Open(env)
	s := &Set{node: env.Node, hasBucket: hasBucket, settings: settings, index: &index{}}
	s.containers = container.Set[pb.StoredActivityProject, *pb.StoredActivityProject, *pb.ActivityProject]{
		Settings: settings, Noun: "project", CreateCommand: "holdfast activity create",
		Area: Area, CreateRole: serve.Admin, CheckName: checkName, Show: show,
		Deleting: func(p *pb.StoredActivityProject) *bool { return &p.Deleting },
	}
	return s, err
}

// Cap returns the cap on the number of projects.
func (s *Set) Cap() serve.Cap { return s.settings.Cap("activity_projects", catalog.MaxSettings) }

// Names returns the sorted names of all projects, including those that are being deleted.
func (s *Set) Names(ctx context.Context) ([]string, error) { return s.settings.Names(ctx) }

// IsEmpty reports whether this node knows no project.
func (s *Set) IsEmpty() bool { return len(s.settings.All()) == 0 }

func (s *Set) current() *index {
	s.mu.Lock()
	defer s.mu.Unlock()

	all := s.settings.All()
	old := s.index
	if len(all) == len(old.source) && (len(all) == 0 || &all[0] == &old.source[0]) { // same slice, so nothing has changed
		return old
	}

	s.index = &index{all, make(map[string]*Project), make(map[string]*Project), make(map[string]*Project)}
	for _, setting := range all {
		if setting.Value.Deleting {
			continue
		}

		p := newProject(setting.Value)

		// Keep the rate limiter's state when only other projects have changed.
		if before := old.byID[string(p.ID())]; before != nil && proto.Equal(before.stored, p.stored) {
			p = before
		}
		s.index.byName[setting.Name], s.index.byKey[p.Settings.WriteKey], s.index.byID[string(p.ID())] = p, p, p
	}

	return s.index
}

// Cached returns a project from this node's cached settings, or nil if it does not exist or is being deleted.
func (s *Set) Cached(name string) *Project { return s.current().byName[name] }

// Find returns a project, or a NotFound error.
func (s *Set) Find(ctx context.Context, name string) (*Project, error) {
	if _, err := s.containers.Find(ctx, name); err != nil {
		return nil, err
	}
	if p := s.current().byName[name]; p != nil {
		return p, nil
	}
	return nil, s.containers.ErrNotFound(name) // deleted just now
}

var errWriteKey = serve.Errorf(serve.Unauthenticated, "the write key is missing or unknown: holdfast activity get shows the right one")

// ByWriteKey returns the project of a write key. Clients discard their events if the key is rejected, so ByWriteKey catches up
// with the catalog before it reports a key as unknown.
func (s *Set) ByWriteKey(ctx context.Context, key string) (*Project, error) {
	if !strings.HasPrefix(key, access.WriteKeyPrefix) {
		return nil, errWriteKey
	}
	if p := s.current().byKey[key]; p != nil {
		return p, nil
	}
	if err := s.settings.CatchUp(ctx); err != nil {
		return nil, err
	}
	if p := s.current().byKey[key]; p != nil {
		return p, nil
	}
	return nil, errWriteKey
}

// ByPartition returns a partition's project with its latest settings, or nil if the project was deleted. If this node cannot get the latest
// settings, it returns an error together with its cached version of the project.
func (s *Set) ByPartition(ctx context.Context, partition []byte) (*Project, error) {
	err := s.settings.CatchUp(ctx)
	return s.current().byID[string(pages.OwnerOf(partition))], err
}
