package cluster

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// Gather topics. Both have an empty request, and a pb.NodePurge as their response.
const (
	topicStartPurge  = "cluster.purge.start"
	topicPurgeStatus = "cluster.purge.status"
)

// Values of pb.NodePurge.State.
const (
	purgeNone        = "none"
	purgeRunning     = "running"
	purgeDone        = "done"
	purgeFailed      = "failed"
	purgeUnreachable = "unreachable"
)

// Purge implements the service.
func (s *service) Purge(ctx context.Context, _ *pb.PurgeRequest) (*pb.PurgeProgress, error) {
	return s.gatherPurges(ctx, topicStartPurge)
}

// PurgeStatus implements the service.
func (s *service) PurgeStatus(ctx context.Context, _ *pb.PurgeStatusRequest) (*pb.PurgeProgress, error) {
	return s.gatherPurges(ctx, topicPurgeStatus)
}

// gatherPurges sends a request to all members and lists their responses, including those that are missing.
func (s *service) gatherPurges(ctx context.Context, topic string) (*pb.PurgeProgress, error) {
	nodes := s.node.Topology().Members()
	responses := s.node.Gather(ctx, topic, nil)
	progress := &pb.PurgeProgress{}
	for _, member := range nodes {
		status := &pb.NodePurge{}
		if resp, ok := responses[member.ID]; !ok {
			status.State = purgeUnreachable
			status.Detail = "the node is down, or runs a version that cannot purge"
		} else if err := proto.Unmarshal(resp, status); err != nil {
			return nil, err
		}

		status.Node = member.Name
		status.NodeId = member.ID
		progress.Nodes = append(progress.Nodes, status)
	}

	slices.SortFunc(progress.Nodes, func(a, b *pb.NodePurge) int { return cmp.Compare(a.Node, b.Node) })
	return progress, nil
}

// purger runs this node's purges in the background, one at a time. Its methods are safe for concurrent use.
type purger struct {
	purge func(ctx context.Context, onStep func(string)) error // Node.Purge

	ctx    context.Context // canceled by close
	cancel context.CancelFunc
	wg     sync.WaitGroup

	mu     sync.Mutex    // guards the fields below
	status *pb.NodePurge // of the latest request
	again  bool          // a request has arrived since the running purge began
}

func newPurger(purge func(context.Context, func(string)) error) *purger {
	p := &purger{purge: purge, status: &pb.NodePurge{State: purgeNone}}
	p.ctx, p.cancel = context.WithCancel(context.Background())
	return p
}

// serveStart handles topicStartPurge. A running purge may miss what was deleted after it began, so another one follows it.
func (p *purger) serveStart([]byte) ([]byte, error) {
	p.mu.Lock()
	defer p.mu.Unlock()

	if err := p.ctx.Err(); err != nil {
		return nil, err
	}

	if p.status.State == purgeRunning {
		p.again = true
	} else {
		p.status = &pb.NodePurge{State: purgeRunning}
		p.wg.Go(p.run)
	}

	p.status.RequestedAt = timestamppb.Now()
	return proto.Marshal(p.status)
}

// serveStatus handles topicPurgeStatus.
func (p *purger) serveStatus([]byte) ([]byte, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	return proto.Marshal(p.status)
}

// run purges until the last purge began after the latest request.
func (p *purger) run() {
	for again := true; again; {
		again = p.finish(p.purge(p.ctx, p.setStep))
	}
}

func (p *purger) setStep(step string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.status.Detail = step
}

// finish records the result of a purge, unless another one must follow.
func (p *purger) finish(err error) (again bool) {
	p.mu.Lock()
	defer p.mu.Unlock()

	switch {
	case p.again:
		p.again = false
		return true
	case err != nil:
		p.status.State = purgeFailed
		p.status.Detail = err.Error()
	default:
		p.status.State = purgeDone
		p.status.Detail = ""
	}
	return false
}

// close cancels the running purge and waits for it.
func (p *purger) close() {
	p.mu.Lock() // serveStart must not start a goroutine during Wait
	p.cancel()
	p.mu.Unlock()
	p.wg.Wait()
}
