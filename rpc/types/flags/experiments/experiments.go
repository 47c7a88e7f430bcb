// Package experiments implements A/B tests: it counts exposures and conversions, and compares the variants of a flag.
//
// A unit is the subject of an experiment, usually a user. An exposure records that a unit saw a variant, and a conversion that
// the unit reached a goal (a metric). Exposures and conversions are counted per run: restarting an experiment begins a new run,
// which counts from zero.
//
// Experiments are defined in the catalog. Their units are spread over all shards (fsm/types/flags/usage), and results are the
// sum of the shards' totals.
package experiments

import (
	"cmp"
	"context"
	"math/rand/v2"
	"regexp"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	state "github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

var metricName = regexp.MustCompile(`^[A-Za-z0-9_.-]{1,64}$`)

// Settings is the kind of catalog setting in which experiments are stored.
var Settings = serve.SettingKind[pb.StoredExperiment, *pb.StoredExperiment]{
	Name:     "flag experiment",
	Validate: func(e *pb.StoredExperiment) bool { return e.Experiment != nil },
}

type setting = serve.Setting[*pb.StoredExperiment]

// Service implements holdfast.flags.v1.Experiments.
type Service struct {
	node     serve.Node
	flags    *store.Store
	settings *serve.Settings[pb.StoredExperiment, *pb.StoredExperiment]
}

// Open returns the service.
func Open(env serve.Env, flags *store.Store) (*Service, error) {
	settings, err := Settings.Open(env)
	if err != nil {
		return nil, err
	}
	return &Service{node: env.Node, flags: flags, settings: settings}, nil
}

// Ops returns the operations.
func (s *Service) Ops() []serve.Op {
	const list = pb.Experiments_ListExperiments_FullMethodName
	return []serve.Op{
		store.On[pb.StartExperimentRequest](serve.Handled("StartExperiment", 0, serve.Write, serve.ConfigChange, s.start).WithAuditDiffInList(list, "experiments")),
		store.On[pb.ExperimentRequest](serve.Handled("StopExperiment", 0, serve.Write, serve.ConfigChange, s.stop).WithAuditDiffInList(list, "experiments")),
		store.On[pb.ExperimentRequest](serve.Handled("DeleteExperiment", 0, serve.Write, serve.ConfigChange, s.delete).WithAuditDiffInList(list, "experiments")),
		store.On[pb.ListExperimentsRequest](serve.Handled("ListExperiments", 0, serve.Read, serve.Traffic, s.list)),
		store.On[pb.ResultsRequest](serve.Handled("GetResults", 0, serve.Read, serve.Traffic, s.results)),
		store.On[pb.ExposeRequest](serve.Planned("Expose", state.OpExpose, serve.Write, serve.Traffic, s.expose)),
		store.On[pb.ConvertRequest](serve.Planned("Convert", state.OpConvert, serve.Write, serve.Traffic, s.convert)),
	}
}

func settingName(id store.ID, key string) string { return id.String() + "/" + key }

func errNoExperiment(id store.ID, key string) error {
	return fsm.Errorf(fsm.NotFound, "no experiment for the flag %.256q in %s: start one first", key, id)
}

// find returns an experiment and its flag set.
func (s *Service) find(project, env, key string) (setting, *eval.Set, error) {
	id, set, err := s.flags.Lookup(project, env)
	if err != nil {
		return setting{}, nil, err
	}

	e, found := s.settings.Get(settingName(id, key))
	if !found {
		return e, nil, errNoExperiment(id, key)
	}
	return e, set, nil
}

func checkVariant(set *eval.Set, key, field, variant string) error {
	flag := set.Get(eval.Name{Kind: eval.Flag, Key: key})
	if flag == nil {
		return fsm.Errorf(fsm.NotFound, "no flag %.256q", key)
	}
	if !slices.Contains(flag.Variants(), variant) {
		return serve.Invalidf("%s %.64q: use one of %.256s", field, variant, strings.Join(flag.Variants(), ", "))
	}
	return nil
}

func checkMetrics(metrics []string) error {
	if len(metrics) == 0 || len(metrics) > state.MaxMetrics {
		return serve.Invalidf("the experiment has %d metrics: name 1 to %d", len(metrics), state.MaxMetrics)
	}

	for _, m := range metrics {
		if !metricName.MatchString(m) {
			return serve.Invalidf("metric %.64q: use 1 to 64 letters, digits, dots, _ and -", m)
		}
	}
	return nil
}

// start creates an experiment, restarts it with a new run, or resumes its current run.
func (s *Service) start(ctx context.Context, req *pb.StartExperimentRequest) (*pb.Experiment, error) {
	id, set, err := s.flags.Lookup(req.Project, req.Env)
	if err != nil {
		return nil, err
	}

	name := settingName(id, req.Key)
	e := &pb.Experiment{Key: req.Key, Control: req.Control, Metrics: slices.Compact(slices.Sorted(slices.Values(req.Metrics))), StartedAt: timestamppb.New(s.flags.Now())}
	newRun := func() (*pb.StoredExperiment, error) {
		if err := cmp.Or(checkVariant(set, req.Key, "control", req.Control), checkMetrics(req.Metrics)); err != nil {
			return nil, err
		}
		weights := weightList(set.Get(eval.Name{Kind: eval.Flag, Key: req.Key}), e)
		return &pb.StoredExperiment{Experiment: proto.CloneOf(e), Run: rand.Uint64(), FirstWeights: weights}, nil
	}

	first, err := s.settings.Update(ctx, name, func(old *pb.StoredExperiment) (*pb.StoredExperiment, error) {
		next, err := newRun()
		switch {
		case err != nil:
			return nil, err
		case old == nil:
			return next, s.settings.CheckFairShare(ownedBy(tenant.From(ctx, access.Write, access.Flags)))
		case req.Restart || old.Discarded:
			return s.discarded(old), nil
		case !slices.Equal(old.Experiment.Metrics, e.Metrics):
			return nil, fsm.Errorf(fsm.Conflict, "the experiment has the metrics %s: restart it to change them", strings.Join(old.Experiment.Metrics, ", "))
		}

		// Resume the current run.
		next.Run = old.Run
		next.Experiment.StartedAt = old.Experiment.StartedAt
		next.FirstWeights = old.FirstWeights
		return next, nil
	})
	if err != nil {
		return nil, err
	}

	// The stored value decides how to continue, so that a retry takes the same path as the first attempt.
	if !first.Discarded {
		return first.Experiment, nil
	}
	if err := s.dropRun(ctx, first.Run); err != nil {
		return nil, err
	}

	restarted, err := s.settings.Update(ctx, name, func(old *pb.StoredExperiment) (*pb.StoredExperiment, error) {
		if old.GetRun() != first.Run {
			return nil, fsm.Errorf(fsm.Conflict, "another request has restarted or deleted the experiment: read it again")
		}
		return newRun()
	})
	return restarted.GetExperiment(), err
}

// stopped returns a stopped copy of an experiment.
func (s *Service) stopped(e *pb.StoredExperiment) *pb.StoredExperiment {
	next := proto.CloneOf(e)
	next.Experiment.StoppedAt = cmp.Or(next.Experiment.StoppedAt, timestamppb.New(s.flags.Now()))
	return next
}

// discarded returns a stopped copy of an experiment whose run is about to be dropped. Storing it first ensures that a failure partway
// exposes no partial results and leaves no orphaned rows.
func (s *Service) discarded(e *pb.StoredExperiment) *pb.StoredExperiment {
	next := s.stopped(e)
	next.Discarded = true
	return next
}

func (s *Service) stop(ctx context.Context, req *pb.ExperimentRequest) (*pb.Experiment, error) {
	e, set, err := s.find(req.Project, req.Env, req.Key)
	if err != nil {
		return nil, err
	}

	next := s.stopped(e.Value)
	if e.Value.Experiment.StoppedAt == nil {
		next.LastWeights = weightList(set.Get(eval.Name{Kind: eval.Flag, Key: req.Key}), next.Experiment)
	}

	e, err = s.settings.Put(ctx, e.Name, next, e.Revision)
	return e.Value.GetExperiment(), err
}

func (s *Service) delete(ctx context.Context, req *pb.ExperimentRequest) (*pb.Acknowledged, error) {
	id, _, err := s.flags.Lookup(req.Project, req.Env)
	if err != nil {
		return nil, err
	}

	name := settingName(id, req.Key)
	e, err := s.settings.Update(ctx, name, func(old *pb.StoredExperiment) (*pb.StoredExperiment, error) {
		if old == nil {
			return nil, errNoExperiment(id, req.Key)
		}
		return s.discarded(old), nil
	})
	if err != nil {
		return nil, err
	}

	if err := s.dropRun(ctx, e.Run); err != nil {
		return nil, err
	}
	return &pb.Acknowledged{}, s.settings.Delete(ctx, name)
}

// dropRun deletes the data of a discarded run from all shards.
func (s *Service) dropRun(ctx context.Context, run uint64) error {
	drop := calls.New(state.TypeID, state.OpDrop, &pb.ExperimentRun{Run: run})
	err := serve.AllShards(ctx, s.node, func(ctx context.Context, shard uint32) error {
		_, err := calls.DoInShard[pb.Acknowledged](ctx, s.node, shard, drop)
		return err
	})
	if err != nil {
		return serve.Errorf(serve.OutcomeUnknown, "the experiment is stopped, but not all shards have discarded it (%v): repeat the request", err)
	}
	return nil
}

func (s *Service) list(_ context.Context, req *pb.ListExperimentsRequest) (*pb.ListExperimentsResponse, error) {
	size, sizeErr := serve.PageSize(req.PageSize)
	id, _, err := s.flags.Lookup(req.Project, req.Env)
	if err := cmp.Or(sizeErr, err); err != nil {
		return nil, err
	}

	resp, prefix := &pb.ListExperimentsResponse{}, settingName(id, "")
	for _, e := range s.settings.All() {
		key, inSet := strings.CutPrefix(e.Name, prefix)
		if !inSet {
			continue
		}

		resp.Total++
		if len(resp.Experiments) == size {
			resp.NextPageToken = resp.Experiments[size-1].Key
		} else if key > req.PageToken {
			resp.Experiments = append(resp.Experiments, e.Value.Experiment)
		}
	}

	return resp, nil
}

// ownedBy returns the predicate with which Settings.CheckFairShare finds a tenant's experiments, or nil for an unrestricted
// client.
func ownedBy(caller tenant.Names) func(setting) bool {
	if caller.All() {
		return nil
	}
	return func(e setting) bool { return caller.Owns(strings.TrimSuffix(e.Name, "/"+e.Value.Experiment.Key)) }
}

// Cap returns the limit on the number of experiments and its current usage, for export as metrics.
func (s *Service) Cap() serve.Cap { return s.settings.Cap("flag_experiments", catalog.MaxSettings) }
