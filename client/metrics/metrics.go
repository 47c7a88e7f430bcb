// Package metrics stores time series and queries them with PromQL. It also manages recording and alerting rules, retention and alert
// receivers.
//
// Metrics belong to a database, which the first write creates:
//
//	db := c.Metrics().Database("default")
//	stored, err := db.Push(ctx, `backup_bytes{host="db1"} 52e6`, nil)
//	result, err := db.Query(ctx, "sum(backup_bytes)", nil)
//
// A query sees every sample that was acknowledged before it began. A sample is identified by its series and its time, so sending it
// again does not duplicate it.
//
// [Database.Push] suits batch jobs and tests. Services usually send their samples with Prometheus' remote write, or with
// OpenTelemetry's exporter for OTLP over HTTP.
//
// [Database] has the methods for metrics, rules and classes. [Service] manages the databases themselves, and the receivers of alerts.
package metrics

import (
	"context"
	"iter"

	"google.golang.org/grpc"

	metricspb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
)

// Service manages databases and alert receivers. It is safe for concurrent use.
type Service struct {
	api   metricspb.MetricsClient
	clock *timeskip.Clock // nil unless a test skips time
}

// New returns the service for the connection of a client. Applications call client.Client.Metrics instead.
func New(cc grpc.ClientConnInterface) *Service {
	c := conn.Of(cc)
	return &Service{api: metricspb.NewMetricsClient(c.Retrying()), clock: c.SkipClock()}
}

// orZero returns a copy of the options, or their zero value if opts is nil.
func orZero[T any](opts *T) (o T) {
	if opts != nil {
		o = *opts
	}
	return o
}

// Database returns a handle for a database, without calling the cluster. An empty name means the credential's database if the
// credential is limited to one, and "default" otherwise.
func (s *Service) Database(name string) *Database {
	return &Database{api: s.api, clock: s.clock, name: name}
}

// DatabaseConfig holds the settings of a database.
type DatabaseConfig struct {
	// QuotaBytes limits the bytes that the database stores; 0 means no limit. A database that has reached its quota rejects samples
	// with client.ErrExhausted. If it is nil, an existing database keeps its quota, and a new one gets 20 GiB, or 1 TiB if the nodes
	// have a bucket.
	QuotaBytes *int64
}

// DatabaseInfo describes a database.
type DatabaseInfo struct {
	Name string
	DatabaseConfig
	// Revision changes with every ConfigureDatabase.
	Revision uint32
}

func databaseFromProto(m *metricspb.MetricDatabase) *DatabaseInfo {
	return &DatabaseInfo{Name: m.Database, DatabaseConfig: DatabaseConfig{QuotaBytes: m.QuotaBytes}, Revision: m.GetRevision()}
}

// ConfigureDatabaseOptions are the options of [Service.ConfigureDatabase].
type ConfigureDatabaseOptions struct {
	// IfRevision makes the call fail with client.ErrConflict unless the database has this revision. 0 means that it must not exist.
	IfRevision *uint32
}

// ConfigureDatabase creates a database or changes its settings, and returns it. The database keeps its metrics.
func (s *Service) ConfigureDatabase(
	ctx context.Context, name string, config DatabaseConfig, opts *ConfigureDatabaseOptions,
) (*DatabaseInfo, error) {
	req := &metricspb.MetricDatabase{Database: name, QuotaBytes: config.QuotaBytes, Revision: orZero(opts).IfRevision}
	resp, err := s.api.PutDatabase(ctx, req)
	if err != nil {
		return nil, err
	}
	return databaseFromProto(resp), nil
}

// GetDatabase returns the settings of a database. If it does not exist, the error is a client.ErrNotFound.
func (s *Service) GetDatabase(ctx context.Context, name string) (*DatabaseInfo, error) {
	resp, err := s.api.GetDatabase(ctx, &metricspb.MetricDatabaseRequest{Database: name})
	if err != nil {
		return nil, err
	}
	return databaseFromProto(resp), nil
}

// DatabaseSummary is a database in a list. [Service.GetDatabase] returns its settings.
type DatabaseSummary struct {
	Name string
}

// ListDatabases yields the databases that the client may read, sorted by name.
func (s *Service) ListDatabases(ctx context.Context) iter.Seq2[*DatabaseSummary, error] {
	return conn.Pages("", func(token string) (page []*DatabaseSummary, next string, err error) {
		resp, err := s.api.ListDatabases(ctx, &metricspb.ListMetricDatabasesRequest{PageToken: token})
		for _, name := range resp.GetDatabases() {
			page = append(page, &DatabaseSummary{Name: name})
		}
		return page, resp.GetNextPageToken(), err
	})
}

// DeleteDatabaseOptions are the options of [Service.DeleteDatabase].
type DeleteDatabaseOptions struct {
	// IfRevision makes the call fail with client.ErrConflict unless the database has this revision.
	IfRevision *uint32
}

// DeleteDatabase deletes a database with its samples, rules and classes. The name must not be empty. If the database does not exist,
// the error is a client.ErrNotFound.
func (s *Service) DeleteDatabase(ctx context.Context, name string, opts *DeleteDatabaseOptions) error {
	_, err := s.api.DeleteDatabase(ctx, &metricspb.DeleteMetricDatabaseRequest{Database: name, Revision: orZero(opts).IfRevision})
	return err
}

// PutReceiver creates or replaces an Alertmanager or a webhook that receives the alerts of the database receiver.Database. The names of
// receivers are unique across databases, and the call needs the role admin for all databases. See [metricspb.MetricReceiver].
func (s *Service) PutReceiver(ctx context.Context, receiver *metricspb.MetricReceiver) (*metricspb.MetricReceiver, error) {
	return s.api.PutReceiver(ctx, receiver)
}

// GetReceiver returns a receiver, without its secret. If it does not exist, the error is a client.ErrNotFound.
func (s *Service) GetReceiver(ctx context.Context, name string) (*metricspb.MetricReceiver, error) {
	return s.api.GetReceiver(ctx, &metricspb.MetricReceiverRequest{Name: name})
}

// ListReceivers yields the receivers of all databases, sorted by name.
func (s *Service) ListReceivers(ctx context.Context) iter.Seq2[*metricspb.MetricReceiver, error] {
	return conn.Unpaginated(func() ([]*metricspb.MetricReceiver, error) {
		resp, err := s.api.ListReceivers(ctx, &metricspb.ListMetricReceiversRequest{})
		return resp.GetReceivers(), err
	})
}

// DeleteReceiver deletes a receiver. If it does not exist, the error is a client.ErrNotFound.
func (s *Service) DeleteReceiver(ctx context.Context, name string) error {
	_, err := s.api.DeleteReceiver(ctx, &metricspb.MetricReceiverRequest{Name: name})
	return err
}
