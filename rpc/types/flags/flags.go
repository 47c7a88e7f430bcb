// Package flags declares the feature flag data type and wires its subpackages into one service. Start reading at package
// store, which implements the reads, writes and watches of flag and segment definitions.
package flags

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	state "github.com/holdfastdb/holdfast/fsm/types/flags/usage"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/flags/experiments"
	"github.com/holdfastdb/holdfast/rpc/types/flags/flagd"
	"github.com/holdfastdb/holdfast/rpc/types/flags/guard"
	"github.com/holdfastdb/holdfast/rpc/types/flags/hooks"
	"github.com/holdfastdb/holdfast/rpc/types/flags/ofrep"
	"github.com/holdfastdb/holdfast/rpc/types/flags/restjson"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
	"github.com/holdfastdb/holdfast/rpc/types/flags/usage"
)

// Type declares the data type.
var Type = serve.Type{
	Area:       access.Flags,
	Title:      "feature flags",
	NoUserData: "targeting keys are chosen by applications, and need not be user ids",
	State:      state.Type(),
	Catalog:    flags.Definitions(),
	Services: []protoreflect.FullName{
		"holdfast.flags.v1.Flags", "holdfast.flags.v1.FlagUsage", "holdfast.flags.v1.Experiments", "holdfast.flags.v1.FlagWebhooks",
		flagd.EvaluationService, flagd.SyncService,
	},
	JSON:     restjson.Codec{},
	Protocol: ofrep.Protocol,
	Settings: []serve.AnySettingKind{experiments.Settings, hooks.Settings},
	Metrics:  []serve.MetricFamily{{Prefix: "holdfast_flag_"}},
	Open:     open,
}

func open(env serve.Env) (*serve.Service, error) {
	s, err := store.Open(env)
	if err != nil {
		return nil, err
	}

	experimentService, err := experiments.Open(env, s)
	if err != nil {
		return nil, err
	}

	webhooks, err := hooks.Open(env, s)
	if err != nil {
		return nil, err
	}

	usageService := usage.Open(env, s)
	return &serve.Service{
		Ops:            slices.Concat(definitionOps(s), usageService.Ops(), experimentService.Ops(), webhooks.Ops(), guard.New(s, env.Table).Ops(), flagd.Ops(env, s, usageService.Count)),
		Protocol:       ofrep.New(env.Node, s, usageService.Count),
		Caps:           append(s.Caps(), webhooks.Cap(), experimentService.Cap()),
		Effects:        webhooks.Effects,
		PausedWork:     webhooks.HeldWork,
		BeforeShutdown: usageService.Leave,
	}, nil
}

// definitionOps returns the operations of the gRPC service Flags.
func definitionOps(s *store.Store) []serve.Op {
	expensive := newLimiter()
	revert := func(ctx context.Context, req *pb.RevertRequest, kind eval.Kind) (*pb.Item, error) {
		return s.Revert(ctx, req, kind, "")
	}

	// Promote is authorized against the target flag set, so read access to the source flag set is checked here.
	promote := func(ctx context.Context, req *pb.PromoteRequest) (*pb.WriteResponse, error) {
		if err := tenant.From(ctx, access.Read, access.Flags).Allow(store.GrantName(req.Project, req.Env)); err != nil {
			return nil, err
		}
		return s.Promote(ctx, req)
	}

	ops := []serve.Op{
		store.On[pb.PutRequest](serve.Handled("Put", 0, serve.Write, serve.ConfigChange, bindLast(s.Put, eval.Flag))),
		store.On[pb.GetRequest](serve.Handled("Get", 0, serve.Read, serve.Traffic, bindLast(s.Get, eval.Flag))),
		store.On[pb.DeleteRequest](serve.Handled("Delete", 0, serve.Write, serve.ConfigChange, bindLast(s.Delete, eval.Flag))),
		store.On[pb.ListRequest](serve.Handled("List", 0, serve.Read, serve.Traffic, bindLast(s.List, eval.Flag))),
		store.On[pb.KillRequest](serve.Handled("Kill", 0, serve.Write, serve.ConfigChange, bindLast(s.Kill, ""))),
		store.On[pb.SwitchRequest](serve.Handled("On", 0, serve.Write, serve.ConfigChange, bindLast(s.Switch, true))),
		store.On[pb.SwitchRequest](serve.Handled("Off", 0, serve.Write, serve.ConfigChange, bindLast(s.Switch, false))),
		store.On[pb.HistoryRequest](serve.Handled("History", 0, serve.Read, serve.Traffic, withLimit(expensive, bindLast(s.History, eval.Flag)))),
		store.On[pb.RevertRequest](serve.Handled("Revert", 0, serve.Write, serve.ConfigChange, bindLast(revert, eval.Flag))),
		serve.On(serve.Handled("Promote", 0, serve.Write, serve.ConfigChange, withLimit(expensive, promote)), promoteTarget),
		store.On[pb.ExplainRequest](serve.Handled("Explain", 0, serve.Read, serve.Traffic, withLimit(expensive, s.Explain))),
		store.On[pb.PutRequest](serve.Handled("PutSegment", 0, serve.Write, serve.ConfigChange, bindLast(s.Put, eval.Segment))),
		store.On[pb.GetRequest](serve.Handled("GetSegment", 0, serve.Read, serve.Traffic, bindLast(s.Get, eval.Segment))),
		store.On[pb.DeleteRequest](serve.Handled("DeleteSegment", 0, serve.Write, serve.ConfigChange, bindLast(s.Delete, eval.Segment))),
		store.On[pb.ListRequest](serve.Handled("ListSegments", 0, serve.Read, serve.Traffic, bindLast(s.List, eval.Segment))),
		store.On[pb.HistoryRequest](serve.Handled("SegmentHistory", 0, serve.Read, serve.Traffic, withLimit(expensive, bindLast(s.History, eval.Segment)))),
		store.On[pb.RevertRequest](serve.Handled("RevertSegment", 0, serve.Write, serve.ConfigChange, bindLast(revert, eval.Segment))),
		store.On[pb.ApplyRequest](serve.Handled("Apply", 0, serve.Write, serve.ConfigChange, withLimit(expensive, s.Apply))),
		store.On[pb.ExportRequest](serve.Handled("Export", 0, serve.Read, serve.DataRead, withLimit(expensive, s.Export))),
		store.On[pb.ExplainAllRequest](serve.Handled("ExplainAll", 0, serve.Read, serve.Traffic, withLimit(expensive, s.ExplainAll))),
		store.On[pb.ListCopiesRequest](serve.Handled("ListCopies", 0, serve.Read, serve.Traffic, s.ListCopies)),
		store.On[pb.SetHistoryRequest](serve.Handled("SetHistory", 0, serve.Read, serve.Traffic, withLimit(expensive, s.SetHistory))),
		store.On[pb.DeleteSetRequest](serve.Handled("DeleteSet", 0, serve.Write, serve.ConfigChange, withLimit(expensive, s.DeleteSet))),
		serve.Handled("ListSets", 0, serve.Read, serve.Traffic, s.ListSets).Filtered(),
		serve.On(serve.Handled("SetSplit", 0, serve.Admin, serve.ConfigChange, s.SetSplit), wholeProject),
		store.On[pb.WatchRequest](serve.Stream("Watch", serve.Read, serve.Traffic, func(stream grpc.BidiStreamingServer[pb.WatchRequest, pb.Update]) error {
			req, err := stream.Recv()
			if err != nil {
				return err
			}
			return s.Watch(stream.Context(), req, stream.Send)
		})),
	}

	// A retry does not take over, which would involve every shard: a flag must be killable while shards are down.
	for i := range ops {
		ops[i] = ops[i].ReplaysCommands()
	}
	return ops
}

// bindLast returns f with its last argument fixed to last.
func bindLast[Q, A, R any](f func(context.Context, Q, A) (R, error), last A) func(context.Context, Q) (R, error) {
	return func(ctx context.Context, req Q) (R, error) { return f(ctx, req, last) }
}

func promoteTarget(req *pb.PromoteRequest) string { return store.GrantName(req.Project, req.ToEnv) }

// wholeProject returns the resource name PROJECT/*, so that SetSplit requires a grant for all environments of the project.
func wholeProject(req *pb.SetSplitRequest) string { return store.GrantName(req.Project, "*") }
