package metrics

import (
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	metricspb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	protocol "github.com/holdfastdb/holdfast/internal/protocol/metrics"
)

// Database is a handle for the metrics, rules and classes of one database. [Service.Database] returns it. It is safe for concurrent use.
type Database struct {
	api   metricspb.MetricsClient
	clock *timeskip.Clock // nil unless a test skips time
	name  string
}

func (d *Database) request() *metricspb.MetricDatabaseRequest {
	return &metricspb.MetricDatabaseRequest{Database: d.name}
}

func (d *Database) settingRequest(name string) *metricspb.MetricSettingRequest {
	return &metricspb.MetricSettingRequest{Database: d.name, Name: name}
}

// PushOptions are the options of [Database.Push].
type PushOptions struct {
	// Time is the timestamp of lines that have none. The default is the time of the call.
	Time time.Time
}

// Push stores up to 3 MiB of lines in the Prometheus text format and returns the number of samples. A line looks like
// `name{label="value"} 1.5`, and may end with a timestamp in Unix milliseconds. Push creates the database if it does not exist.
//
// If the error is a client.ErrInvalid, the valid lines have still been stored.
func (d *Database) Push(ctx context.Context, text string, opts *PushOptions) (int, error) {
	at := orZero(opts).Time
	if at.IsZero() {
		at = d.clock.Now()
	}

	resp, err := d.api.Push(ctx, &metricspb.PushMetricsRequest{Database: d.name, Text: text, Time: conn.Timestamp(at)})
	return int(resp.GetSamples()), err
}

// Metric describes a metric.
type Metric struct {
	Name string
	// Type, Help and Unit are the metadata that senders reported. They may be empty.
	Type MetricType
	Help string
	Unit string
	// ActiveSeries is the number of series that have had samples in this hour or the two before.
	ActiveSeries int
	// Class is the class that sets the metric's retention and limits. It is empty if none matches.
	Class string
	// FirstHour and LastHour are the starts of the hours that contain the first and the last sample.
	FirstHour time.Time
	LastHour  time.Time
}

// MetricType is the type of a metric, as in OpenMetrics.
type MetricType string

// The types of metrics.
const (
	Counter        MetricType = "counter"
	Gauge          MetricType = "gauge"
	Histogram      MetricType = "histogram"
	GaugeHistogram MetricType = "gaugehistogram"
	Summary        MetricType = "summary"
	Info           MetricType = "info"
	StateSet       MetricType = "stateset"
	Unknown        MetricType = "unknown"
)

// ListOptions are the options of [Database.List].
type ListOptions struct {
	// Prefix selects the metrics whose names begin with it.
	Prefix string
}

// List yields the metrics of the database, sorted by name.
func (d *Database) List(ctx context.Context, opts *ListOptions) iter.Seq2[*Metric, error] {
	prefix := orZero(opts).Prefix
	summaries := conn.Pages("", func(token string) ([]*metricspb.MetricSummary, string, error) {
		resp, err := d.api.ListMetrics(ctx, &metricspb.ListMetricsRequest{Database: d.name, Prefix: prefix, PageToken: token})
		return resp.GetMetrics(), resp.GetNextPageToken(), err
	})

	return conn.Convert(summaries, func(m *metricspb.MetricSummary) *Metric {
		return &Metric{
			Name: m.Name, Type: MetricType(m.Type), Help: m.Help, Unit: m.Unit,
			ActiveSeries: int(m.ActiveSeries), Class: m.Class,
			FirstHour: conn.TimeOf(m.FirstHour), LastHour: conn.TimeOf(m.LastHour),
		}
	})
}

// Delete deletes all existing samples of a metric. If the metric does not exist, the error is a client.ErrNotFound.
func (d *Database) Delete(ctx context.Context, metric string) error {
	_, err := d.api.DeleteMetric(ctx, &metricspb.MetricRequest{Database: d.name, Metric: metric})
	return err
}

// Compact compacts and downsamples a metric and applies its retention immediately, which the cluster otherwise does in the background.
// It returns the resulting sizes; see [metricspb.FoldedMetric]. It may take 90 seconds longer than client.Config.Timeout.
func (d *Database) Compact(ctx context.Context, metric string) (*metricspb.FoldedMetric, error) {
	return d.api.Fold(ctx, &metricspb.MetricRequest{Database: d.name, Metric: metric}, conn.MayTake(protocol.MaxQueryTime))
}

// Usage says how much of its quota a database uses.
type Usage struct {
	// UsedBytes is the size of the series, samples and rollups.
	UsedBytes int64
	// QuotaBytes is 0 if there is no limit.
	QuotaBytes int64
}

// GetUsage returns the size and the quota of the database. If it does not exist, the error is a client.ErrNotFound.
func (d *Database) GetUsage(ctx context.Context) (*Usage, error) {
	resp, err := d.api.GetUsage(ctx, d.request())
	if err != nil {
		return nil, err
	}
	return &Usage{UsedBytes: resp.UsedBytes, QuotaBytes: resp.QuotaBytes}, nil
}

// PutClass creates or replaces a class, which sets the retention and the limits of a group of metrics. It returns the class with its
// defaults filled in. The class is stored in this database, whatever class.Database says. See [metricspb.MetricClass].
func (d *Database) PutClass(ctx context.Context, class *metricspb.MetricClass) (*metricspb.MetricClass, error) {
	req := &metricspb.MetricClass{}
	proto.Merge(req, class)
	req.Database = d.name
	return d.api.PutClass(ctx, req)
}

// GetClass returns a class. If it does not exist, the error is a client.ErrNotFound.
func (d *Database) GetClass(ctx context.Context, name string) (*metricspb.MetricClass, error) {
	return d.api.GetClass(ctx, d.settingRequest(name))
}

// ListClasses yields the classes of the database, sorted by name.
func (d *Database) ListClasses(ctx context.Context) iter.Seq2[*metricspb.MetricClass, error] {
	return conn.Unpaginated(func() ([]*metricspb.MetricClass, error) {
		resp, err := d.api.ListClasses(ctx, d.request())
		return resp.GetClasses(), err
	})
}

// DeleteClass deletes a class. Its metrics get the retention of another class that matches them, or the default. If the class does not
// exist, the error is a client.ErrNotFound.
func (d *Database) DeleteClass(ctx context.Context, name string) error {
	_, err := d.api.DeleteClass(ctx, d.settingRequest(name))
	return err
}

// PutRuleFile creates or replaces a Prometheus rule file of up to 120 KiB, with recording and alerting rules. See
// [metricspb.MetricRuleFile].
func (d *Database) PutRuleFile(ctx context.Context, name, yaml string) (*metricspb.MetricRuleFile, error) {
	return d.api.PutRules(ctx, &metricspb.MetricRuleFile{Database: d.name, Name: name, Yaml: yaml})
}

// GetRuleFile returns a rule file. If it does not exist, the error is a client.ErrNotFound.
func (d *Database) GetRuleFile(ctx context.Context, name string) (*metricspb.MetricRuleFile, error) {
	return d.api.GetRules(ctx, d.settingRequest(name))
}

// ListRuleFiles yields the rule files of the database without their YAML, sorted by name.
func (d *Database) ListRuleFiles(ctx context.Context) iter.Seq2[*metricspb.MetricRuleFile, error] {
	return conn.Unpaginated(func() ([]*metricspb.MetricRuleFile, error) {
		resp, err := d.api.ListRules(ctx, d.request())
		return resp.GetFiles(), err
	})
}

// DeleteRuleFile deletes a rule file. If it does not exist, the error is a client.ErrNotFound.
func (d *Database) DeleteRuleFile(ctx context.Context, name string) error {
	_, err := d.api.DeleteRules(ctx, d.settingRequest(name))
	return err
}

// ListRules yields the rules of all files, with their states and alerts. See [metricspb.MetricRuleState].
func (d *Database) ListRules(ctx context.Context) iter.Seq2[*metricspb.MetricRuleState, error] {
	return conn.Unpaginated(func() ([]*metricspb.MetricRuleState, error) {
		resp, err := d.api.ListAlerts(ctx, d.request())
		return resp.GetRules(), err
	})
}
