// Package database manages metric databases and their classes, both of which are stored as settings in the catalog. A database is a
// namespace for metrics, and the unit of access control and quota. A class sets the retention, priority and cardinality limit of the
// metrics whose names match its patterns.
package database

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// Area is the access control area for metrics. Grants in this area apply to databases.
const Area = "metrics"

// Maximum name lengths, in bytes.
const maxName, MaxMetricName = 128, 256

// Settings is the catalog setting kind for databases, keyed by database name.
var Settings = serve.SettingKind[pb.StoredMetricDatabase, *pb.StoredMetricDatabase]{
	Name:     "metric database",
	Validate: func(s *pb.StoredMetricDatabase) bool { return len(s.Id) == machine.DatabaseIDSize },
}

// Database identifies a database. A database that is deleted and recreated gets a new ID.
type Database struct {
	Name string
	ID   []byte
}

// Partition returns the partition key of a metric, which prefixes its rows and determines its slot.
func (d Database) Partition(metric string) []byte { return d.partition('m', metric) }

// GroupPartition returns the partition key of a rule group.
func (d Database) GroupPartition(fileID []byte, group string) []byte {
	return d.partition('g', string(fileID)+group)
}

func (d Database) partition(kind byte, name string) []byte {
	sum := sha256.Sum256(slices.Concat(d.ID, []byte{kind}, []byte(name)))
	return pages.Partition(sum[:pages.OwnerSize], 0, 1)
}

// SeriesID hashes encoded labels to a series ID. The hash is seeded with the database ID.
func (d Database) SeriesID(labels []byte) uint64 {
	return xxh3.HashSeed(labels, binary.LittleEndian.Uint64(d.ID))
}

// CheckName validates a database name.
func CheckName(name string) error {
	if strings.ContainsFunc(name, func(r rune) bool { return r == '*' || r == '|' || r <= ' ' || r > '~' }) {
		return serve.Invalidf("the name of a database must be printable ASCII without *, | or a space")
	}
	return check.Name("database", name, maxName)
}

// CheckSettingName validates the name of a class, rule file or receiver.
func CheckSettingName(name string) error { return check.Name("name", name, maxName) }

// Resolve returns the name of a request's database, and checks that the client has the role that the operation requires on it. role is
// that role. given holds the database names from the request's message or HTTP headers; Resolve reads the gRPC metadata itself.
func Resolve(ctx context.Context, role serve.Access, given ...string) (string, error) {
	names := slices.Concat(given, metadata.ValueFromIncomingContext(ctx, pb.HeaderDatabase))
	names = slices.Compact(slices.DeleteFunc(names, func(name string) bool { return name == "" }))
	if len(names) > 1 {
		return "", serve.Invalidf("the request names several databases: name one, for example in the header %s", pb.HeaderDatabase)
	}

	// The default follows the Read role, so that all of a client's operations get the same one, unless the client cannot send to it.
	client := access.From(ctx)
	name := defaultFor(client, serve.Read)
	switch {
	case len(names) == 1:
		name = names[0]
	case role == serve.Send && !client.May(role, Area, name):
		name = defaultFor(client, role)
	}

	if err := serve.Allow(ctx, name); err != nil {
		return "", err
	}
	return name, CheckName(name)
}

// defaultFor returns the only database on which p has role, or pb.DefaultDatabase if there are none or several.
func defaultFor(p *access.Principal, role serve.Access) string {
	usable := tenant.Of(p, role, Area).Patterns()
	if p.MaySome(role, Area) && len(usable) == 1 && !strings.HasSuffix(usable[0], "*") {
		return usable[0]
	}
	return pb.DefaultDatabase
}

// Set holds all databases and classes. It is safe for concurrent use.
type Set struct {
	node       serve.Node
	hasBucket  bool
	databases  *serve.Settings[pb.StoredMetricDatabase, *pb.StoredMetricDatabase]
	classes    *serve.Settings[pb.MetricClass, *pb.MetricClass]
	containers container.Set[pb.StoredMetricDatabase, *pb.StoredMetricDatabase, *pb.MetricDatabase]

	mu    sync.Mutex
	index *classIndex
}

// Open returns a Set that watches the database and class settings in the catalog.
func Open(env serve.Env, hasBucket bool) (_ *Set, err error) {
	s := &Set{node: env.Node, hasBucket: hasBucket, index: &classIndex{}}
	if s.databases, err = Settings.Open(env); err != nil {
		return nil, err
	}

	if s.classes, err = Classes.Open(env); err != nil {
		return nil, err
	}

	s.containers = container.Set[pb.StoredMetricDatabase, *pb.StoredMetricDatabase, *pb.MetricDatabase]{
		Settings: s.databases, Noun: "database", CreateCommand: "holdfast metric database put",
		Area: Area, CreateRole: serve.Send, CheckName: CheckName, Show: show,
	}
	return s, nil
}

func show(stored serve.Setting[*pb.StoredMetricDatabase]) *pb.MetricDatabase {
	return &pb.MetricDatabase{Database: stored.Name, QuotaBytes: new(stored.Value.GetQuotaBytes())}
}

// Caps returns the limits on the number of databases and classes.
func (s *Set) Caps() []serve.Cap {
	return []serve.Cap{s.databases.Cap("metric_databases", catalog.MaxSettings), s.classes.Cap("metric_classes", catalog.MaxSettings)}
}

// Cached returns a database from this node's copy of the catalog, which may be stale.
func (s *Set) Cached(name string) (_ Database, exists bool) {
	stored, exists := s.databases.Get(name)
	return Database{name, stored.Value.GetId()}, exists
}

// Find returns the named database. If there is no such database, the result has a nil ID.
func (s *Set) Find(ctx context.Context, name string) (Database, error) {
	err := s.databases.Await(ctx, name)
	d, _ := s.Cached(name)
	return d, err
}

// GetOrCreate returns the named database, creating it if it does not exist.
func (s *Set) GetOrCreate(ctx context.Context, name string) (Database, error) {
	d, err := s.Find(ctx, name)
	if err != nil || d.ID != nil {
		return d, err
	}

	if err := s.containers.CheckFairShare(ctx); err != nil {
		return d, err
	}

	stored, err := s.databases.Put(ctx, name, s.newDatabase(), 0)
	if serve.CodeOf(err) != fsm.Conflict {
		return Database{name, stored.Value.GetId()}, err
	}

	// Another request has created it.
	if d, err = s.Find(ctx, name); err == nil && d.ID == nil {
		err = serve.Errorf(serve.Unavailable, "the database was deleted while it was created: try again")
	}
	return d, err
}

func (s *Set) newDatabase() *pb.StoredMetricDatabase {
	return &pb.StoredMetricDatabase{Id: container.RandomBytes(machine.DatabaseIDSize), QuotaBytes: quota.Initial(s.node, s.hasBucket)}
}

// QuotaOf returns the quota of a database in bytes, or 0 if it has none.
func (s *Set) QuotaOf(name string) int64 {
	stored, _ := s.databases.Get(name)
	return stored.Value.GetQuotaBytes()
}

// Put implements PutDatabase.
func (s *Set) Put(ctx context.Context, req *pb.MetricDatabase) (*pb.MetricDatabase, error) {
	if err := quota.Check(s.node, req.QuotaBytes); err != nil {
		return nil, err
	}

	_, d, err := s.containers.Put(ctx, req.Database, req.Revision, func(old *pb.StoredMetricDatabase) (*pb.StoredMetricDatabase, error) {
		next := proto.CloneOf(old)
		if old == nil {
			next = s.newDatabase()
		}

		next.QuotaBytes = cmp.Or(req.QuotaBytes, next.QuotaBytes)
		return next, nil
	})
	return d, err
}

// Get implements GetDatabase.
func (s *Set) Get(ctx context.Context, req *pb.MetricDatabaseRequest) (*pb.MetricDatabase, error) {
	return s.containers.Get(ctx, req.Database)
}

// FindExisting is like Find, but returns a NotFound error if the database does not exist.
func (s *Set) FindExisting(ctx context.Context, name string) (Database, error) {
	stored, err := s.containers.Find(ctx, name)
	return Database{name, stored.Value.GetId()}, err
}

// CheckExists returns an error if d has been deleted. isConfirmed is false if the node cannot catch up with the catalog in time.
func (s *Set) CheckExists(ctx context.Context, d Database) (isConfirmed bool, _ error) {
	ctx, cancel := context.WithTimeout(ctx, time.Second)
	defer cancel()

	isConfirmed = s.databases.CatchUp(ctx) == nil
	if latest, _ := s.Cached(d.Name); !slices.Equal(latest.ID, d.ID) {
		return false, serve.Errorf(serve.Unavailable, "the database was deleted meanwhile: try again")
	}
	return isConfirmed, nil
}

// ByID catches up with the catalog and looks up a database by ID. The result's ID is nil if the database was deleted.
func (s *Set) ByID(ctx context.Context, id []byte) (Database, error) {
	if err := cmp.Or(s.databases.CatchUp(ctx), s.classes.CatchUp(ctx)); err != nil {
		return Database{}, err
	}

	for _, stored := range s.databases.All() {
		if slices.Equal(stored.Value.Id, id) {
			return Database{stored.Name, id}, nil
		}
	}
	return Database{}, nil
}

// Delete deletes a database and its classes from the catalog, calls deleteRules with the time of the deletion, and returns the
// database. Its metrics become unreachable, but their data is not deleted here.
func (s *Set) Delete(ctx context.Context, req *pb.DeleteMetricDatabaseRequest, deleteRules func(context.Context, string, fsm.Time) error) (Database, error) {
	// Delete the database before its classes. Otherwise its metrics would briefly get the default retention.
	old, deletion, err := s.containers.Delete(ctx, req.Database, req.Revision, nil)
	if err != nil && serve.CodeOf(err) != fsm.NotFound {
		return Database{}, err
	}

	// Continue even if there is no database, because an interrupted request may have left classes and rules behind.
	if err := deleteRules(ctx, req.Database, deletion.Updated); err != nil {
		return Database{}, err
	}
	if err := container.DeleteChildren(ctx, s.classes, req.Database, deletion.Updated); err != nil {
		return Database{}, err
	}
	return Database{req.Database, old.Value.GetId()}, err
}

// List implements ListDatabases.
func (s *Set) List(ctx context.Context, req *pb.ListMetricDatabasesRequest) (*pb.MetricDatabases, error) {
	page, next, err := s.containers.List(ctx, req.PageSize, req.PageToken)
	resp := &pb.MetricDatabases{NextPageToken: next}
	for _, d := range page {
		resp.Databases = append(resp.Databases, d.Database)
	}
	return resp, err
}
