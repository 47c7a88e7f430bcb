package metrics

import (
	"context"
	"errors"
	"iter"
	"reflect"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	metricspb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// echoAPI responds to a put with its request. Other calls panic.
type echoAPI struct{ metricspb.MetricsClient }

func (echoAPI) PutDatabase(_ context.Context, req *metricspb.MetricDatabase, _ ...grpc.CallOption) (*metricspb.MetricDatabase, error) {
	return req, nil
}

func (echoAPI) PutClass(_ context.Context, req *metricspb.MetricClass, _ ...grpc.CallOption) (*metricspb.MetricClass, error) {
	return req, nil
}

func TestDatabaseSurvivesGetAndPut(t *testing.T) {
	s := &Service{api: echoAPI{}}
	for _, quota := range []*int64{nil, new(int64(0)), new(int64(5))} {
		want := &DatabaseInfo{Name: "shop", DatabaseConfig: DatabaseConfig{QuotaBytes: quota}, Revision: 3}
		read := databaseFromProto(&metricspb.MetricDatabase{Database: "shop", QuotaBytes: quota, Revision: new(uint32(3))})

		put, err := s.ConfigureDatabase(t.Context(), read.Name, read.DatabaseConfig, &ConfigureDatabaseOptions{IfRevision: &read.Revision})
		if err != nil || !reflect.DeepEqual(put, want) {
			t.Errorf("ConfigureDatabase() = %+v, %v, want %+v", put, err, want)
		}
	}
}

func TestPutClassUsesTheDatabaseOfTheHandle(t *testing.T) {
	s := &Service{api: echoAPI{}}
	class := &metricspb.MetricClass{Database: "bank", Name: "debug"}

	sent, err := s.Database("shop").PutClass(t.Context(), class)
	if err != nil || !proto.Equal(sent, &metricspb.MetricClass{Database: "shop", Name: "debug"}) {
		t.Errorf("PutClass() = %v, %v, want the class in shop", sent, err)
	}
	if class.Database != "bank" {
		t.Errorf("PutClass changed its argument to %v", class)
	}
}

func TestInvalidQueriesAreRejectedByTheSDK(t *testing.T) {
	db := &Database{api: echoAPI{}}
	ctx := t.Context()
	start := time.Unix(1000, 0)
	end := start.Add(time.Hour)

	errs := make(map[string]error)
	_, errs["no start"] = db.QueryRange(ctx, "up", time.Time{}, end, nil)
	_, errs["negative step"] = db.QueryRange(ctx, "up", start, end, &QueryRangeOptions{Step: -time.Second})
	_, errs["negative resolution"] = db.Query(ctx, "up", &QueryOptions{Resolution: -time.Hour})
	_, errs["export"] = first(db.Export(ctx, "up", start, end, &ExportOptions{Resolution: -time.Microsecond}))

	for name, err := range errs {
		if !errors.Is(err, conn.ErrInvalid) {
			t.Errorf("%s: got %v, want an ErrInvalid", name, err)
		}
	}
}

func first(results iter.Seq2[*Result, error]) (*Result, error) {
	for result, err := range results {
		return result, err
	}
	return nil, nil
}
