package experiments

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// expose validates an exposure and returns the serve.Step (a command for one shard) that records it. Exposures are not counted
// while the flag is killed or disabled.
func (s *Service) expose(req *pb.ExposeRequest, _ serve.RequestIdentity) (serve.Step, error) {
	e, set, err := s.find(req.Project, req.Env, req.Key)
	if err != nil {
		return serve.Step{}, err
	}

	if err := checkVariant(set, req.Key, "variant", req.Variant); err != nil {
		return serve.Step{}, err
	}

	step, err := s.record(e.Value, state.OpExpose, req.Unit, &pb.UnitEvent{Variant: req.Variant})
	if flag := set.Get(eval.Name{Kind: eval.Flag, Key: req.Key}); flag.Killed != "" || !flag.Enabled() { // the variant was not assigned at random
		step = uncounted(step.Slot)
	}
	return step, err
}

// uncounted returns a no-op step whose response says that the event was not counted.
func uncounted(slot uint16) serve.Step {
	return serve.Step{Slot: slot, Call: fsm.Noop(), FastPath: func(serve.StepResult) (proto.Message, error) { return &pb.Recorded{}, nil }}
}

func (s *Service) convert(req *pb.ConvertRequest, _ serve.RequestIdentity) (serve.Step, error) {
	e, _, err := s.find(req.Project, req.Env, req.Key)
	if err != nil {
		return serve.Step{}, err
	}

	metrics := e.Value.Experiment.Metrics
	i := slices.Index(metrics, req.Metric)
	if i < 0 {
		return serve.Step{}, serve.Invalidf("metric %.64q: use one of %s", req.Metric, strings.Join(metrics, ", "))
	}
	return s.record(e.Value, state.OpConvert, req.Unit, &pb.UnitEvent{Metric: uint32(i)})
}

// record sets the run ID, the hash of the unit and the unit's routing slot in event, and returns the step that sends it to the
// unit's shard.
func (s *Service) record(e *pb.StoredExperiment, op uint8, unit string, event *pb.UnitEvent) (step serve.Step, err error) {
	if unit == "" {
		return step, serve.Invalidf("unit is empty: pass the id of a user, or of whatever the experiment counts")
	}
	if err := serve.CheckText("unit", unit); err != nil {
		return step, err
	}

	step.Slot = routing.Slot(unit)
	if e.Experiment.StoppedAt != nil {
		return uncounted(step.Slot), nil
	}

	// The hash is persisted, so the way it is computed must not change. The run ID is a salt that prevents correlating units across
	// experiments.
	hash := sha256.Sum256(append(binary.BigEndian.AppendUint64(nil, e.Run), unit...))
	event.Run = e.Run
	event.Unit = hash[:16]
	event.Slot = new(uint32(step.Slot))
	step.Call = calls.New(state.TypeID, op, event)
	return step, nil
}
