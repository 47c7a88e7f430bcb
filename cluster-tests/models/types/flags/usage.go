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

// Usage returns the model of flag usage counts, which are stored in shards. The model has no workload of its own, because SDKs
// that evaluate flags report their usage automatically.
func Usage() models.Type { return models.Type{Name: "flag usage", ID: usage.TypeID, Model: newModel} }

// usageModel tracks only which flags have a usage row. It ignores expiry, because no test runs long enough for a row to
// expire.
type usageModel struct {
	models.Messages
	flags map[[2]string]bool // keyed by the flag set's name and the flag's key
}

func newModel() models.Model {
	r := &usageModel{flags: make(map[[2]string]bool)}
	r.Messages = models.Messages{usage.OpReport: models.On(r.report)}
	return r
}

func (r *usageModel) report(_ *models.ExecContext, req *pb.UsageReport) (*pb.Acknowledged, error) {
	for _, s := range req.Served {
		r.flags[[2]string{req.RoutingKey(), s.Key}] = true
	}
	return &pb.Acknowledged{}, nil
}

// Rows implements models.Model.
func (r *usageModel) Rows() int { return len(r.flags) }

// Divide implements models.Divider.
func (r *usageModel) Divide(at uint16) (models.Model, func(string) bool) {
	child := newModel().(*usageModel)
	child.flags = models.Extract(r.flags, func(key [2]string, _ bool) bool { return routing.Slot(key[0]) >= at })
	return child, func(string) bool { return false }
}

// CommandSlots implements models.Divider.
func (*usageModel) CommandSlots(call fsm.Call) []uint16 {
	var req pb.UsageReport
	_ = proto.Unmarshal(call.Body, &req) // Apply reports unreadable commands
	return []uint16{routing.Slot(req.RoutingKey())}
}

// QuerySlots implements models.Divider. No workload queries flag usage.
func (*usageModel) QuerySlots(*history.Op) []uint16 { return nil }
