// Package metrics queries time series, and manages their recording and alerting rules, metric classes and alert receivers. To use it,
// call client.Client.Metrics.
//
// Applications usually send their samples with Prometheus' remote write or with OpenTelemetry's exporter for OTLP over HTTP.
package metrics

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"math"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The messages of the API. api/proto/holdfast/metrics describes their fields.
type (
	// Usage holds the stored bytes of a database, and its quota.
	Usage = pb.MetricUsage
	// Database holds the settings of a database.
	Database = pb.MetricDatabase
	// Result holds the series that a query returned, and its warnings.
	Result = pb.MetricAnswer
	// Series holds the labels and samples of a time series. Timestamps are in Unix milliseconds.
	Series = pb.MetricSeries
	// Summary describes a metric.
	Summary = pb.MetricSummary
	// Class holds the limits and the retention that a group of metrics shares.
	Class = pb.MetricClass
	// Retention holds the number of days that each resolution is kept.
	Retention = pb.MetricRetention
	// RuleFile is a Prometheus rule file.
	RuleFile = pb.MetricRuleFile
	// RuleState is a rule with its alerts.
	RuleState = pb.MetricRuleState
	// Receiver is an Alertmanager or a webhook.
	Receiver = pb.MetricReceiver
	// Sizes holds the sizes of a metric's segments (the blobs that compaction produces).
	Sizes = pb.FoldedMetric
)

// The kinds of receivers.
const (
	Alertmanager = pb.Alertmanager
	Webhook      = pb.Webhook
)

// maxQueryTime is how long a node may queue and run a query.
const maxQueryTime = 90 * time.Second

// Metrics is the API for one database. It is safe for concurrent use.
type Metrics struct {
	api      pb.MetricsClient
	database string
}

// New is for package client. Applications call client.Client.Metrics.
func New(c *conn.Conn) *Metrics { return &Metrics{api: pb.NewMetricsClient(c.Retrying())} }

// In returns the API for another database.
func (m *Metrics) In(database string) *Metrics { return &Metrics{m.api, database} }

// Push stores up to 3 MiB of lines in the Prometheus text format and returns the number of samples. Lines without a timestamp get
// the time of the call. If it returns ErrInvalid, the valid lines have still been stored.
func (m *Metrics) Push(ctx context.Context, text string) (int, error) {
	return m.PushAt(ctx, text, time.Now())
}

// PushAt is like Push, but uses at as the timestamp of lines that have none.
func (m *Metrics) PushAt(ctx context.Context, text string, at time.Time) (int, error) {
	req := &pb.PushMetricsRequest{Database: m.database, Text: text, Time: timestamppb.New(at)}
	resp, err := m.api.Push(ctx, req)
	return int(resp.GetSamples()), err
}

// Query evaluates an expression in PromQL at a time. The zero time means now. It may take 90 seconds longer than
// client.Config.Timeout.
func (m *Metrics) Query(ctx context.Context, expr string, at time.Time) (*Result, error) {
	return m.QueryRange(ctx, expr, Range{End: at})
}

// Range specifies the times at which an expression is evaluated.
type Range struct {
	// If Start is zero, the query is an instant query at End. End defaults to now.
	Start, End time.Time
	// Step defaults to a value that gives about 250 steps.
	Step time.Duration
	// Resolution is the coarsest rollup resolution that the query may read. If it is 0, the finest retained resolution is read.
	Resolution time.Duration
	// MaxSeries truncates the result to this many series, ordered by labels. If it is 0, a response of more than 3 MiB is an
	// error.
	MaxSeries uint32
}

// QueryRange evaluates a PromQL expression at each step of a range.
func (m *Metrics) QueryRange(ctx context.Context, expr string, r Range) (*Result, error) {
	return m.query(ctx, &pb.MetricQuery{
		Database: m.database, Query: expr, Start: conn.Timestamp(r.Start), End: conn.Timestamp(r.End),
		StepSeconds: r.Step.Seconds(), MaxSourceResolutionSeconds: r.Resolution.Seconds(), PageSize: r.MaxSeries,
	})
}

func (m *Metrics) query(ctx context.Context, req *pb.MetricQuery) (*Result, error) {
	return m.api.Query(ctx, req, conn.MayTake(maxQueryTime))
}

// Export yields the samples that match selector in (start, end], split into consecutive time ranges. It stops after an error. If
// resolution is 0, it yields raw samples, with a note if some have expired. Otherwise it yields rollups.
func (m *Metrics) Export(ctx context.Context, selector string, start, end time.Time, resolution time.Duration) iter.Seq2[*Result, error] {
	const minWindowMs, minPagedWindowMs, maxWindowMs, smallResponseBytes = 1000, 60 * 1000, 24 * 3600 * 1000, 1 << 20

	// The time window adapts to the data: it is halved if a response is too large or needs paging, and doubled after a small
	// response.
	return func(yield func(*Result, error) bool) {
		windowMs := int64(maxWindowMs / 32)
		token := ""
		for fromMs, endMs := start.UnixMilli(), end.UnixMilli(); fromMs < endMs; {
			windowMs = min(windowMs, endMs-fromMs)
			part, err := m.query(ctx, &pb.MetricQuery{
				Database: m.database, Query: fmt.Sprintf("%s\n[%dms]", selector, windowMs), End: timestamppb.New(time.UnixMilli(fromMs + windowMs)),
				OnlyRaw: resolution == 0, MaxSourceResolutionSeconds: resolution.Seconds(), PageSize: math.MaxUint32, PageToken: token,
			})

			mayBeTooLarge := errors.Is(err, conn.ErrInvalid) && windowMs > minWindowMs
			hasExpensivePages := part.GetNextPageToken() != "" && windowMs > minPagedWindowMs

			isTooLong := mayBeTooLarge || hasExpensivePages
			if isTooLong && token == "" {
				windowMs /= 2
				continue
			}

			if !yield(part, err) || err != nil {
				return
			}

			isSmall := token == "" && proto.Size(part) < smallResponseBytes
			if token = part.NextPageToken; token != "" {
				continue
			}

			if fromMs += windowMs; isSmall {
				windowMs = min(2*windowMs, maxWindowMs)
			}
		}
	}
}

// List yields the metrics whose names begin with prefix, sorted by name.
func (m *Metrics) List(ctx context.Context, prefix string) iter.Seq2[*Summary, error] {
	return conn.Pages("", func(token string) ([]*Summary, string, error) {
		resp, err := m.api.ListMetrics(ctx, &pb.ListMetricsRequest{Database: m.database, Prefix: prefix, PageToken: token})
		return resp.GetMetrics(), resp.GetNextPageToken(), err
	})
}

// Delete deletes all existing samples of a metric.
func (m *Metrics) Delete(ctx context.Context, metric string) error {
	_, err := m.api.DeleteMetric(ctx, &pb.MetricRequest{Database: m.database, Metric: metric})
	return err
}

// Compact compacts and downsamples a metric and applies its retention immediately. Shard leaders also do this in the background.
func (m *Metrics) Compact(ctx context.Context, metric string) (*Sizes, error) {
	return m.api.Fold(ctx, &pb.MetricRequest{Database: m.database, Metric: metric}, conn.MayTake(maxQueryTime))
}

// SetQuota limits the bytes that the database stores; 0 means no limit. It creates the database if that does not exist. A database
// that has reached its quota rejects samples with client.ErrExhausted.
func (m *Metrics) SetQuota(ctx context.Context, bytes int64) error {
	_, err := m.api.PutDatabase(ctx, &pb.MetricDatabase{Database: m.database, QuotaBytes: &bytes})
	return err
}

// PutDatabase creates the database, or changes the settings that are given. If Revision is set, the database must have that revision,
// or the error is a client.ErrConflict.
func (m *Metrics) PutDatabase(ctx context.Context, settings *Database) (*Database, error) {
	req := &Database{}
	proto.Merge(req, settings)
	req.Database = m.database
	return m.api.PutDatabase(ctx, req)
}

// Database returns the settings of the database.
func (m *Metrics) Database(ctx context.Context) (*Database, error) {
	return m.api.GetDatabase(ctx, m.databaseRequest())
}

// DeleteDatabaseIfRevision deletes the database, which must have been selected with In, with its samples, rules and classes. It
// returns client.ErrConflict unless the database has the given revision.
func (m *Metrics) DeleteDatabaseIfRevision(ctx context.Context, revision uint32) error {
	_, err := m.api.DeleteDatabase(ctx, &pb.DeleteMetricDatabaseRequest{Database: m.database, Revision: &revision})
	return err
}

// Usage returns how many bytes the database stores, and its quota. It returns client.ErrNotFound if there is no such database.
func (m *Metrics) Usage(ctx context.Context) (*Usage, error) {
	return m.api.GetUsage(ctx, m.databaseRequest())
}

func (m *Metrics) databaseRequest() *pb.MetricDatabaseRequest {
	return &pb.MetricDatabaseRequest{Database: m.database}
}

func (m *Metrics) settingRequest(name string) *pb.MetricSettingRequest {
	return &pb.MetricSettingRequest{Database: m.database, Name: name}
}

// PutClass creates or replaces a class, and returns it with defaults filled in.
func (m *Metrics) PutClass(ctx context.Context, class *Class) (*Class, error) {
	req := &Class{Database: m.database}
	proto.Merge(req, class)
	return m.api.PutClass(ctx, req)
}

// Classes returns all metric classes, sorted by name.
func (m *Metrics) Classes(ctx context.Context) ([]*Class, error) {
	resp, err := m.api.ListClasses(ctx, m.databaseRequest())
	return resp.GetClasses(), err
}

// DeleteClass deletes a class.
func (m *Metrics) DeleteClass(ctx context.Context, name string) error {
	_, err := m.api.DeleteClass(ctx, m.settingRequest(name))
	return err
}

// PutRules creates or replaces a Prometheus rule file.
func (m *Metrics) PutRules(ctx context.Context, name, yaml string) (*RuleFile, error) {
	return m.api.PutRules(ctx, &RuleFile{Database: m.database, Name: name, Yaml: yaml})
}

// GetRules returns a rule file.
func (m *Metrics) GetRules(ctx context.Context, name string) (*RuleFile, error) {
	return m.api.GetRules(ctx, m.settingRequest(name))
}

// Rules returns the rules of all files, with their alerts.
func (m *Metrics) Rules(ctx context.Context) ([]*RuleState, error) {
	resp, err := m.api.ListAlerts(ctx, m.databaseRequest())
	return resp.GetRules(), err
}

// DeleteRules deletes a rule file.
func (m *Metrics) DeleteRules(ctx context.Context, name string) error {
	_, err := m.api.DeleteRules(ctx, m.settingRequest(name))
	return err
}

// PutReceiver creates or replaces a receiver for the alerts of the database. It needs the role admin for all databases.
func (m *Metrics) PutReceiver(ctx context.Context, receiver *Receiver) (*Receiver, error) {
	req := &Receiver{Database: m.database}
	proto.Merge(req, receiver)
	return m.api.PutReceiver(ctx, req)
}

// DeleteReceiver deletes a receiver of any database.
func (m *Metrics) DeleteReceiver(ctx context.Context, name string) error {
	_, err := m.api.DeleteReceiver(ctx, &pb.MetricReceiverRequest{Name: name})
	return err
}
