package monitor

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"runtime/pprof"
	"runtime/trace"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	maxProfileSeconds = 5
	// maxProfileBytes limits the size of a profile, so that it fits into one message between nodes.
	maxProfileBytes = 24 << 20
)

// peerCaller is implemented by nodes that can send a request to one specific member.
type peerCaller interface {
	CallNode(ctx context.Context, nodeID, topic string, request []byte) ([]byte, error)
}

// profile is a node's gob-encoded response to a profile request.
type profile struct {
	Data    []byte
	Refusal string // the error message, or empty on success
}

// Write implements io.Writer. It also stores its error in p.Refusal, because the runtime's profilers ignore write errors.
func (p *profile) Write(b []byte) (int, error) {
	if len(p.Data)+len(b) > maxProfileBytes {
		p.Refusal = fmt.Sprintf("it is larger than %d MiB: record fewer seconds", maxProfileBytes>>20)
		return 0, errors.New(p.Refusal)
	}
	p.Data = append(p.Data, b...)
	return len(b), nil
}

// Profile implements the service.
func (s *service) Profile(ctx context.Context, req *pb.ProfileRequest) (*pb.ProfileResponse, error) {
	t := s.node.Topology()
	peers, ok := s.node.(peerCaller)
	switch {
	case !slices.Contains([]string{"heap", "allocs", "goroutine", "cpu", "trace", "flight"}, req.Kind):
		return nil, serve.Invalidf("unknown kind %.80q: use heap, allocs, goroutine, cpu, trace or flight", req.Kind)
	case req.Seconds > maxProfileSeconds:
		return nil, serve.Invalidf("seconds is %d: use at most %d", req.Seconds, maxProfileSeconds)
	case !ok:
		return nil, serve.ErrNoTopology
	}

	i := slices.IndexFunc(t.Nodes, func(n catalog.Node) bool {
		return n.State != catalog.Removed && (n.Name == req.Node || n.ID == req.Node)
	})
	if i < 0 {
		return nil, serve.Errorf(serve.NotFound, "no node %.80q", req.Node)
	}

	request, err := proto.Marshal(req)
	if err != nil {
		return nil, err
	}

	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	resp, err := peers.CallNode(ctx, t.Nodes[i].ID, topicProfile, request)
	if err != nil {
		return nil, serve.Errorf(serve.Unavailable, "%s does not respond: %v", req.Node, err)
	}

	var p profile
	if err := decode(resp, &p); err != nil {
		return nil, err
	}
	if p.Refusal != "" {
		return nil, serve.Errorf(serve.Conflict, "%s cannot make the profile: %s", req.Node, p.Refusal)
	}
	return &pb.ProfileResponse{ContentType: "application/octet-stream", Data: p.Data}, nil
}

func (s *service) handleProfile(request []byte) ([]byte, error) {
	var req pb.ProfileRequest
	if err := proto.Unmarshal(request, &req); err != nil {
		return nil, err
	}

	var p profile
	if err := s.writeProfile(&p, &req); err != nil {
		p.Refusal = err.Error()
	}
	if p.Refusal != "" {
		p.Data = nil
	}
	return encode(p)
}

func (s *service) writeProfile(w io.Writer, req *pb.ProfileRequest) error {
	if !s.profiling.CompareAndSwap(false, true) {
		return errors.New("it is making another one: try again in a few seconds")
	}

	defer s.profiling.Store(false)
	record := func(start func(io.Writer) error, stop func()) error {
		if err := start(w); err != nil {
			return err
		}

		defer stop()
		sleep.ClosedWithin(time.Duration(cmp.Or(req.Seconds, maxProfileSeconds))*time.Second, s.draining)
		return nil
	}

	switch req.Kind {
	case "heap", "allocs", "goroutine":
		return pprof.Lookup(req.Kind).WriteTo(w, 0)
	case "cpu":
		return record(pprof.StartCPUProfile, pprof.StopCPUProfile)
	case "trace":
		return record(trace.Start, trace.Stop)
	case "flight":
		if s.options.Recorder == nil {
			return errors.New("it runs without --flight-recorder: record a trace of the next seconds instead")
		}
		_, err := s.options.Recorder.WriteTo(w)
		return err
	}

	return errors.New("its version does not know the kind")
}
