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
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func (s *Service) expose(q *pb.ExposeRequest, _ serve.Who) (serve.Step, error) {
	e, set, err := s.find(q.Project, q.Env, q.Key)
	if err != nil {
		return serve.Step{}, err
	}
	if err := checkVariant(set, q.Key, "variant", q.Variant); err != nil {
		return serve.Step{}, err
	}
	return s.record(e.Value, state.OpExpose, q.Unit, &pb.UnitEvent{Variant: q.Variant})
}

func (s *Service) convert(q *pb.ConvertRequest, _ serve.Who) (serve.Step, error) {
	e, _, err := s.find(q.Project, q.Env, q.Key)
	if err != nil {
		return serve.Step{}, err
	}
	metrics := e.Value.Experiment.Metrics
	i := slices.Index(metrics, q.Metric)
	if i < 0 {
		return serve.Step{}, serve.Invalidf("metric %.64q: use one of %s", q.Metric, strings.Join(metrics, ", "))
	}
	return s.record(e.Value, state.OpConvert, q.Unit, &pb.UnitEvent{Metric: uint32(i)})
}

// record completes an event and returns its step.
func (s *Service) record(e *pb.StoredExperiment, op uint8, unit string, event *pb.UnitEvent) (step serve.Step, err error) {
	if unit == "" {
		return step, serve.Invalidf("unit is empty: pass the id of a user, or of whatever the experiment counts")
	}
	if err := serve.CheckText("unit", unit); err != nil {
		return step, err
	}
	step.Slot = routing.Slot(unit)
	if e.Experiment.StoppedAt != nil {
		step.Call = fsm.Noop()
		step.Finish = func(serve.Done) (proto.Message, error) { return &pb.Recorded{}, nil }
		return step, nil
	}
	// The hash is stored and must not change. The run salts it, so that units cannot be matched between experiments.
	hash := sha256.Sum256(append(binary.BigEndian.AppendUint64(nil, e.Run), unit...))
	event.Run, event.Unit = e.Run, hash[:16]
	event.Slot = new(uint32(step.Slot))
	step.Call, err = call(op, event)
	return step, err
}
