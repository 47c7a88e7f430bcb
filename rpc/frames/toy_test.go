package frames

import (
	"context"
	"fmt"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// The toy data type has three operations. toyWait is a command and toyGet a query for the local shard. toyAsk is a query for another
// shard, which has no leader, so it blocks until its timeout.
const (
	toyType = 200
	toyWait = 1
	toyAsk  = 64
	toyGet  = 65
)

func toy() serve.Type {
	return serve.Type{Area: access.Limits, State: fsm.Type{ID: toyType, Name: "toy"}, Open: func(serve.Env) (*serve.Service, error) {
		return &serve.Service{Ops: []serve.Op{
			serve.Planned("Wait", toyWait, serve.Write, serve.Traffic, func(*limitspb.CheckRequest, serve.RequestIdentity) (serve.Step, error) {
				return serve.Step{Shard: 1, Call: fsm.Call{Op: toyWait}}, nil
			}),
			serve.Planned("Get", toyGet, serve.Read, serve.Traffic, func(*limitspb.CheckRequest, serve.RequestIdentity) (serve.Step, error) {
				return serve.Step{Shard: 1, Call: fsm.Call{Op: toyGet}}, nil
			}),
			serve.Planned("Ask", toyAsk, serve.Read, serve.Traffic, func(*limitspb.CheckRequest, serve.RequestIdentity) (serve.Step, error) {
				return serve.Step{SlowPath: func(ctx context.Context, _ serve.StepResult) (proto.Message, error) {
					<-ctx.Done()
					return nil, fmt.Errorf("shard 2: %w: %w", fsm.ErrNotLeader, ctx.Err())
				}}, nil
			}),
		}}, nil
	}}
}

const budgetSize = 256 << 20

func newServer(t *testing.T, n serve.Node) *Server {
	t.Helper()
	table, err := serve.Open(serve.Env{Node: n}, toy())
	if err != nil {
		t.Fatal(err)
	}
	return New(n, table, budget.New(budgetSize), NewMetrics([]float64{1}, func(access.Area, int, time.Duration, *tracing.Request) {}), nil, make(chan struct{}))
}

func local(ctx context.Context) context.Context {
	return access.With(ctx, access.Unrestricted(access.LocalName))
}
