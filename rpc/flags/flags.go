// Package flags is the service for feature flags.
package flags

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/fsm/flags"
	state "github.com/holdfastdb/holdfast/fsm/flags/usage"
	"github.com/holdfastdb/holdfast/rpc/access"
	"github.com/holdfastdb/holdfast/rpc/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/flags/experiments"
	"github.com/holdfastdb/holdfast/rpc/flags/flagd"
	"github.com/holdfastdb/holdfast/rpc/flags/guard"
	"github.com/holdfastdb/holdfast/rpc/flags/hooks"
	"github.com/holdfastdb/holdfast/rpc/flags/ofrep"
	"github.com/holdfastdb/holdfast/rpc/flags/restjson"
	"github.com/holdfastdb/holdfast/rpc/flags/store"
	"github.com/holdfastdb/holdfast/rpc/flags/usage"
	pb "github.com/holdfastdb/holdfast/rpc/pb/flags"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Type declares the data type.
var Type = serve.Type{
	Area:    access.Flags,
	State:   state.Type(),
	Catalog: flags.Definitions(),
	Services: []protoreflect.FullName{
		"holdfast.flags.v1.Flags", "holdfast.flags.v1.FlagUsage", "holdfast.flags.v1.Experiments", "holdfast.flags.v1.FlagWebhooks",
		flagd.EvaluationService, flagd.SyncService,
	},
	REST: []serve.Gateway{
		serve.REST(pb.RegisterFlagsHandlerClient, pb.NewFlagsClient),
		serve.REST(pb.RegisterFlagUsageHandlerClient, pb.NewFlagUsageClient),
		serve.REST(pb.RegisterExperimentsHandlerClient, pb.NewExperimentsClient),
		serve.REST(pb.RegisterFlagWebhooksHandlerClient, pb.NewFlagWebhooksClient),
	},
	JSON:     restjson.Codec{},
	Protocol: ofrep.Protocol,
	Open:     open,
}

func open(env serve.Env) (*serve.Service, error) {
	s, err := store.Open(env)
	if err != nil {
		return nil, err
	}
	trials, err := experiments.Open(env, s)
	if err != nil {
		s.Close()
		return nil, err
	}
	webhooks, err := hooks.Open(env, s, nil)
	if err != nil {
		trials.Close()
		s.Close()
		return nil, err
	}
	served := usage.Open(env.Node, s)
	return &serve.Service{
		Ops:      slices.Concat(definitionOps(s), served.Ops(), trials.Ops(), webhooks.Ops(), guard.New(s).Ops(), flagd.Ops(env, s, served.Count)),
		Protocol: ofrep.New(env.Node, s, served.Count),
		Metrics:  s.Metrics(),
		Leave:    served.Leave,
		Close: func() {
			served.Close()
			webhooks.Close()
			trials.Close()
			s.Close()
		},
	}, nil
}

// definitionOps returns the operations of the gRPC service Flags. The store checks the feature level.
func definitionOps(s *store.Store) []serve.Op {
	revert := func(ctx context.Context, q *pb.RevertRequest, kind eval.Kind) (*pb.Item, error) {
		return s.Revert(ctx, q, kind, "")
	}
	return []serve.Op{
		serve.Handled("Put", 0, serve.Write, with(s.Put, eval.Flag)),
		serve.Handled("Get", 0, serve.Read, with(s.Get, eval.Flag)),
		serve.Handled("Delete", 0, serve.Write, with(s.Delete, eval.Flag)),
		serve.Handled("List", 0, serve.Read, with(s.List, eval.Flag)),
		serve.Handled("Kill", 0, serve.Write, with(s.Kill, "")),
		serve.Handled("History", 0, serve.Read, with(s.History, eval.Flag)),
		serve.Handled("Revert", 0, serve.Write, with(revert, eval.Flag)),
		serve.Handled("Promote", 0, serve.Write, s.Promote),
		serve.Handled("Explain", 0, serve.Read, s.Explain),
		serve.Handled("PutSegment", 0, serve.Write, with(s.Put, eval.Segment)),
		serve.Handled("GetSegment", 0, serve.Read, with(s.Get, eval.Segment)),
		serve.Handled("DeleteSegment", 0, serve.Write, with(s.Delete, eval.Segment)),
		serve.Handled("ListSegments", 0, serve.Read, with(s.List, eval.Segment)),
		serve.Handled("SegmentHistory", 0, serve.Read, with(s.History, eval.Segment)),
		serve.Handled("RevertSegment", 0, serve.Write, with(revert, eval.Segment)),
		serve.Handled("Apply", 0, serve.Write, s.Apply),
		serve.Handled("Export", 0, serve.Read, s.Export),
		serve.Handled("ListSets", 0, serve.Read, s.ListSets),
		serve.Handled("SetSplit", 0, serve.Admin, s.SetSplit),
		serve.Stream("Watch", serve.Read, func(stream grpc.BidiStreamingServer[pb.WatchRequest, pb.Update]) error {
			q, err := stream.Recv()
			if err != nil {
				return err
			}
			return s.Watch(stream.Context(), q, stream.Send)
		}),
	}
}

// with binds the last argument of f.
func with[Q, A, R any](f func(context.Context, Q, A) (R, error), last A) func(context.Context, Q) (R, error) {
	return func(ctx context.Context, q Q) (R, error) { return f(ctx, q, last) }
}
