package flags

import (
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/cluster-tests/history"
	"github.com/holdfastdb/holdfast/cluster-tests/models"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

// Usage returns the model of the part of the data type that is stored in shards. It has no workload of its own, because
// SDKs that evaluate flags report their usage automatically.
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

func (r *reports) report(_ *models.Moment, req *pb.UsageReport) (*pb.Acknowledged, error) {
	for _, s := range req.Served {
		r.flags[[2]string{req.RoutingKey(), s.Key}] = true
	}
	return &pb.Acknowledged{}, nil
}

// Rows implements models.Model.
func (r *reports) Rows() int { return len(r.flags) }

// Divide implements models.Divider.
func (r *reports) Divide(at uint16) (models.Model, func(string) bool) {
	child := newReports().(*reports)
	child.flags = models.Extract(r.flags, func(key [2]string, _ bool) bool { return routing.Slot(key[0]) >= at })
	return child, func(string) bool { return false }
}

// CommandSlots implements models.Divider.
func (*reports) CommandSlots(call fsm.Call) []uint16 {
	var req pb.UsageReport
	_ = proto.Unmarshal(call.Body, &req) // Apply reports unreadable commands
	return []uint16{routing.Slot(req.RoutingKey())}
}

// QuerySlots implements models.Divider. Histories have no queries of usage.
func (*reports) QuerySlots(*history.Op) []uint16 { return nil }
