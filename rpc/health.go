package rpc

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/singleflight"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// SetStartupStatus sets the reason why the node is not open yet. Clients see it in errors.
func (s *Server) SetStartupStatus(reason string) { s.starting.Store(&reason) }

// notReady returns the error for requests before the node is open.
func (s *Server) notReady() error {
	return serve.Errorf(serve.Unavailable, "the node is not ready yet: %s", *s.starting.Load())
}

// ready returns an error if clients should use another node.
func (s *Server) ready() error {
	if open := s.open.Load(); open != nil {
		return open.node.Serving()
	}
	return s.notReady()
}

// probeInterval is both the timeout of a leader probe and the time for which a success is cached.
const probeInterval = time.Second

// leaderProbe checks whether this node can reach the catalog's leader and keeps up with it. Health checks need no credential, so probes
// are deduplicated with singleflight and successes are cached, which limits the load that clients can put on the leader.
type leaderProbe struct {
	probing     singleflight.Group
	lastSuccess atomic.Pointer[time.Time] // when the last successful probe began
}

// reachesLeader reports whether a recent round trip to the leader succeeded. It blocks for at most probeInterval.
func (p *leaderProbe) reachesLeader(ctx context.Context, node serve.Node) bool {
	if at := p.lastSuccess.Load(); at != nil && time.Since(*at) < probeInterval {
		return true
	}

	result := p.probing.DoChan("", func() (any, error) {
		// Other callers may be waiting for this probe, so it must not be canceled with the call that started it.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), probeInterval)
		defer cancel()

		// A relay can carry the query while replication to this node is cut. Writes would then wait for its copy of the catalog.
		begun := time.Now()
		err := serve.AwaitCatalog(ctx, node)
		if err == nil {
			p.lastSuccess.Store(&begun)
		}
		return nil, err
	})

	select {
	case r := <-result:
		return r.Err == nil
	case <-ctx.Done(): // a canceled call no longer counts against maxHealthStreams, so it must not linger
		return false
	}
}

// healthService implements grpc.health.v1.Health.
type healthService struct {
	grpc_health_v1.UnimplementedHealthServer
	server *Server
	leader *leaderProbe
}

// healthAccount is the budget account for health checks, which have no principal.
const healthAccount = "health"

// registerHealth registers the gRPC health service, with its unary methods wrapped in memory accounting.
func (s *Server) registerHealth() {
	d := grpc_health_v1.Health_ServiceDesc
	d.Methods = slices.Clone(d.Methods)
	for i := range d.Methods {
		handle := d.Methods[i].Handler
		d.Methods[i].Handler = func(srv any, ctx context.Context, decode func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
			// The reservation starts empty, so a small check succeeds even if the budget is exhausted. No client can make the node
			// look unhealthy by using up memory.
			reservation := s.budget.NewReservation(access.Account{Name: healthAccount})
			defer reservation.Release()
			return handle(srv, ctx, func(m any) error {
				return receive(budget.NewContext(ctx, reservation), decode, codec.Target{Message: m})
			}, next)
		}
	}

	s.GRPC.RegisterService(&d, healthService{server: s, leader: new(leaderProbe)})
}

func (h healthService) state() *grpc_health_v1.HealthCheckResponse {
	if h.server.ready() != nil {
		return &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_NOT_SERVING}
	}
	return &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_SERVING}
}

// Check implements grpc_health_v1.HealthServer. With the pb.HeaderThorough header, it also requires that the catalog's
// leader is reachable, and that this node's replica is current.
func (h healthService) Check(ctx context.Context, req *grpc_health_v1.HealthCheckRequest) (*grpc_health_v1.HealthCheckResponse, error) {
	if req.Service != "" && !slices.Contains(h.server.serviceNames(), protoreflect.FullName(req.Service)) {
		return nil, status.Errorf(codes.NotFound, "no service %.200q", req.Service)
	}

	// An SDK relays its calls only while the leader's address fails this check, and that address may lead to another cluster.
	if err := h.server.checkClusterOfCall(ctx); err != nil {
		return nil, serve.StatusOf(err)
	}

	state := h.state()
	isThorough := len(metadata.ValueFromIncomingContext(ctx, pb.HeaderThorough)) > 0
	if isThorough && state.Status == grpc_health_v1.HealthCheckResponse_SERVING && !h.leader.reachesLeader(ctx, h.server.open.Load().node) {
		state.Status = grpc_health_v1.HealthCheckResponse_NOT_SERVING
	}
	return state, nil
}

// Watch implements grpc_health_v1.HealthServer. It polls the status once a second and sends each change.
func (h healthService) Watch(_ *grpc_health_v1.HealthCheckRequest, st grpc.ServerStreamingServer[grpc_health_v1.HealthCheckResponse]) error {
	every := time.NewTicker(time.Second)
	defer every.Stop()

	last := grpc_health_v1.HealthCheckResponse_UNKNOWN
	for {
		if now := h.state(); now.Status != last {
			last = now.Status
			if err := st.Send(now); err != nil {
				return err
			}
		}

		select {
		case <-st.Context().Done():
			return st.Context().Err()
		case <-h.server.closing:
			return status.Error(codes.Unavailable, "the node is stopping")
		case <-every.C:
		}
	}
}
