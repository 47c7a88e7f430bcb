package flags

import (
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm/flags/usage"
	pb "github.com/holdfastdb/holdfast/rpc/pb/flags"
)

// Usage returns the part of the data type that is in shards. It has no load: SDKs that evaluate flags report by
// themselves.
func Usage() models.Type { return models.Type{Name: "flag usage", ID: usage.TypeID, Model: newReports} }

// reports models only that each reported flag has a row. No history is long enough for one to expire.
type reports struct {
	models.Messages
	flags map[[2]string]bool
}

func newReports() models.Model {
	r := &reports{flags: make(map[[2]string]bool)}
	r.Messages = models.Messages{usage.OpReport: models.On(r.report)}
	return r
}

func (r *reports) report(_ *models.Moment, q *pb.UsageReport) (*pb.Acknowledged, error) {
	for _, s := range q.Served {
		r.flags[[2]string{q.RoutingKey(), s.Key}] = true
	}
	return &pb.Acknowledged{}, nil
}

// Rows implements models.Model.
func (r *reports) Rows() int { return len(r.flags) }
