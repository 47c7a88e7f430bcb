package monitor

import (
	"cmp"
	"context"
	"runtime"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Inspect implements the service.
func (s *service) Inspect(ctx context.Context, _ *pb.InspectRequest) (*pb.InspectResponse, error) {
	resp := &pb.InspectResponse{}
	resp.Silent = s.gather(ctx, topicInspect, nil, func(node string, body []byte) error {
		report := &pb.NodeReport{}
		if err := proto.Unmarshal(body, report); err != nil {
			return err
		}

		report.Name = node
		resp.Nodes = append(resp.Nodes, report)
		return nil
	})

	slices.SortFunc(resp.Nodes, func(a, b *pb.NodeReport) int { return cmp.Compare(a.Name, b.Name) })
	return resp, nil
}

func (s *service) handleInspect([]byte) ([]byte, error) {
	return proto.Marshal(&pb.NodeReport{
		Version: s.sources.Version, Level: fsm.Level, GoVersion: runtime.Version(), Platform: runtime.GOOS + "/" + runtime.GOARCH,
		Cores: uint32(runtime.GOMAXPROCS(0)), Started: float64(s.started.Unix()), FlightRecorder: s.options.Recorder != nil,
		Settings: s.options.Settings, SlowCalls: s.sources.Slow.list(),
	})
}

const (
	slowCallThreshold = 100 * time.Millisecond
	maxSlowCalls      = 200
)

// SlowCalls is a node's log of recent slow calls. It contains no user data. Calls with the same operation and shard within a minute
// are merged into one entry, so that one stall does not evict all earlier entries. The zero value is ready to use.
type SlowCalls struct {
	mu    sync.Mutex
	calls []*pb.SlowCall // the oldest first
}

// Observe records a call that has just ended, if it was slow.
func (s *SlowCalls) Observe(area access.Area, operation string, shard uint32, took time.Duration) {
	if took < slowCallThreshold {
		return
	}

	now := time.Now().Unix()
	s.mu.Lock()
	defer s.mu.Unlock()

	for _, c := range slices.Backward(s.calls) {
		if int64(c.At)/60 != now/60 {
			break
		}

		if c.Shard == shard && c.Operation == operation && c.Area == string(area) {
			if c.Count++; took.Seconds() > c.Seconds {
				c.At, c.Seconds = float64(now), took.Seconds()
			}
			return
		}
	}

	if len(s.calls) == maxSlowCalls {
		s.calls = slices.Delete(s.calls, 0, 1)
	}

	s.calls = append(s.calls, &pb.SlowCall{
		At: float64(now), Seconds: took.Seconds(), Count: 1, Area: string(area), Operation: operation, Shard: shard,
	})
}

func (s *SlowCalls) list() (calls []*pb.SlowCall) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range slices.Backward(s.calls) {
		calls = append(calls, proto.CloneOf(c))
	}
	return calls
}
