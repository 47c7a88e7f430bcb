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

// Starting sets the reason why the node is not open yet. Clients see it in errors.
func (s *Server) Starting(reason string) { s.starting.Store(&reason) }

// notReady returns the error for requests before the node is open.
func (s *Server) notReady() error {
	return serve.Errorf(serve.Unavailable, "the node is not ready yet: %s", *s.starting.Load())
}

// ready returns an error if another node could serve requests better.
func (s *Server) ready() error {
	if open := s.open.Load(); open != nil {
		return open.node.Serving()
	}
	return s.notReady()
}

// probeEvery is how long a probe may take, and how long its success counts.
const probeEvery = time.Second

// leaderProbe finds out whether this node reaches the leader of the catalog. Callers share probes and their success, because
// they need no credential.
type leaderProbe struct {
	probing   singleflight.Group
	succeeded atomic.Pointer[time.Time] // when the last successful probe began
}

// reaches reports whether a request has lately got to the leader and back. It takes at most probeEvery.
func (p *leaderProbe) reaches(ctx context.Context, node serve.Node) bool {
	if at := p.succeeded.Load(); at != nil && time.Since(*at) < probeEvery {
		return true
	}

	result := p.probing.DoChan("", func() (any, error) {
		// The probe goes on if its first caller leaves, because others may wait for it.
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), probeEvery)
		defer cancel()

		begun := time.Now()
		_, _, err := node.Query(ctx, serve.CatalogGroup, nil)
		if err == nil {
			p.succeeded.Store(&begun)
		}
		return nil, err
	})

	select {
	case r := <-result:
		return r.Err == nil
	case <-ctx.Done(): // the caller's place among healthStreams is free again
		return false
	}
}

// healthService implements grpc.health.v1.Health.
type healthService struct {
	grpc_health_v1.UnimplementedHealthServer
	server *Server
	leader *leaderProbe
}

// healthShare is the share of the budget for health checks, which have no principal.
const healthShare = "health"

func (s *Server) registerHealth() {
	d := grpc_health_v1.Health_ServiceDesc
	d.Methods = slices.Clone(d.Methods)
	for i := range d.Methods {
		handle := d.Methods[i].Handler
		d.Methods[i].Handler = func(srv any, ctx context.Context, decode func(any) error, next grpc.UnaryServerInterceptor) (any, error) {
			// A small check needs no room, so that no caller can make the node look unhealthy.
			claim := s.budget.Begin(access.Account{Name: healthShare})
			defer claim.End()
			return handle(srv, ctx, func(m any) error { return receive(budget.With(ctx, claim), decode, codec.Target{Message: m}) }, next)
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

// Check implements the service.
func (h healthService) Check(ctx context.Context, q *grpc_health_v1.HealthCheckRequest) (*grpc_health_v1.HealthCheckResponse, error) {
	if q.Service != "" && !slices.Contains(h.server.serviceNames(), protoreflect.FullName(q.Service)) {
		return nil, status.Errorf(codes.NotFound, "no service %.200q", q.Service)
	}

	state := h.state()
	isThorough := len(metadata.ValueFromIncomingContext(ctx, pb.HeaderThorough)) > 0
	if isThorough && state.Status == grpc_health_v1.HealthCheckResponse_SERVING && !h.leader.reaches(ctx, h.server.open.Load().node) {
		state.Status = grpc_health_v1.HealthCheckResponse_NOT_SERVING
	}
	return state, nil
}

// Watch implements the service.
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
