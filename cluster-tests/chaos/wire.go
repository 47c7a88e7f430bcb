package chaos

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/limits"
)

// wire is an open-loop load generator. It speaks the SDK's protocol but ignores backpressure: it sends on schedule, regardless of
// responses. Its frames are prebuilt, so it takes little CPU time from the nodes.
type wire struct {
	ctx    context.Context
	stop   context.CancelFunc
	shards []*wireShard
	work   sync.WaitGroup

	mu        sync.Mutex
	streams   map[streamKey]*wireStream
	streamErr error // the error of a stream that closed unexpectedly
}

// streamKey identifies a stream: the node, and the simulated service that calls it.
type streamKey struct {
	addr    string
	service int
}

// wireShard is the load on one shard.
type wireShard struct {
	w     *wire
	shard uint32
	free  chan *sender
	mu    sync.Mutex
	addr  string // address of the shard's leader
}

// sender is one client of the cluster, with at most one frame in flight.
type sender struct {
	service int
	frame   *corepb.PackedFrame // its operations are encoded only once
}

const (
	frameOps        = 512         // checks in each frame
	wireSenders     = 1024        // in each shard
	overloadTimeout = time.Second // how long each client waits for its response
	services        = 32          // simulated client processes; each has a stream to each node
	checkType       = 1           // with checkMethod, identifies a rate limit check; see data.proto
	checkMethod     = 1
)

// newWire prepares frames of rate limit checks on resource. It uses cl to find out which shard stores each rate-limit counter.
func newWire(ctx context.Context, cl *client.Client, resource string) (*wire, error) {
	w := &wire{streams: make(map[streamKey]*wireStream)}
	w.ctx, w.stop = context.WithCancel(ctx)
	m, err := corepb.NewDataClient(cl.Conn()).ClusterMap(ctx, &corepb.ClusterMapRequest{})
	if err != nil {
		return nil, err
	}

	addrs := make(map[string]string)
	for _, n := range m.Nodes {
		addrs[n.NodeId] = n.GrpcAddr
	}

	ops := make(map[uint32][][]byte)
	for key := 0; ; key++ {
		name := fmt.Sprint("client-", key)
		var at client.Trace
		if _, err := cl.Limits().Check(client.WithTrace(ctx, &at), limits.Request{Client: name, Resource: resource}); err != nil {
			return nil, err
		}

		request, err := proto.Marshal(&limitspb.CheckRequest{ClientId: name, Resource: resource})
		if err != nil {
			return nil, err
		}

		op, err := proto.Marshal(&corepb.Op{Type: checkType, Method: checkMethod, Request: request})
		if err != nil {
			return nil, err
		}

		ops[at.Shard] = append(ops[at.Shard], op)
		if key >= 1000 && len(ops) == len(m.Shards) {
			break
		}
	}

	for _, s := range m.Shards {
		l := &wireShard{w: w, shard: s.Shard, free: make(chan *sender, wireSenders), addr: addrs[s.Leader]}
		if l.addr == "" {
			return nil, fmt.Errorf("shard %d has no leader", s.Shard)
		}

		for i := range wireSenders {
			var id [16]byte
			_, _ = rand.Read(id[:]) // never fails
			frame := &corepb.PackedFrame{Client: id[:], Shard: s.Shard, TimeoutMs: uint32(overloadTimeout.Milliseconds())}
			for j := range frameOps {
				frame.Ops = append(frame.Ops, ops[s.Shard][(i*frameOps+j)%len(ops[s.Shard])])
			}
			l.free <- &sender{i % services, frame}
		}
		w.shards = append(w.shards, l)
	}

	return w, nil
}

// trySend sends a frame and reports whether a sender was free. It calls done with the response, or with nil if none arrives.
func (l *wireShard) trySend(done func(resp *corepb.FrameResponse, took time.Duration)) bool {
	var s *sender
	select {
	case s = <-l.free:
	default:
		return false
	}

	l.mu.Lock()
	addr := l.addr
	l.mu.Unlock()

	old, begin := s.frame, time.Now()

	// A frame must not change while it is being sent, so the next one is a new message.
	s.frame = &corepb.PackedFrame{Client: old.Client, Shard: old.Shard, TimeoutMs: old.TimeoutMs, Ops: old.Ops, Seq: old.Seq + 1, AckUpTo: old.Seq}
	l.w.streamTo(streamKey{addr, s.service}).send(s.frame, func(resp *corepb.FrameResponse) {
		if resp.GetError().GetReason() == corepb.FrameError_REASON_NOT_LEADER && resp.Error.LeaderHint != "" {
			l.mu.Lock()
			l.addr = resp.Error.LeaderHint
			l.mu.Unlock()
		}

		l.free <- s
		done(resp, time.Since(begin))
	})

	return true
}

// close closes all streams.
func (w *wire) close() {
	w.stop()
	w.work.Wait()
}

// streamTo returns a service's stream to a node.
func (w *wire) streamTo(key streamKey) *wireStream {
	w.mu.Lock()
	defer w.mu.Unlock()

	s := w.streams[key]
	if s == nil {
		s = &wireStream{queue: make(chan *corepb.PackedFrame, 8*wireSenders), waiting: make(map[uint64]func(*corepb.FrameResponse))}
		w.streams[key] = s

		w.work.Go(func() {
			err := s.run(w.ctx, key.addr)
			w.mu.Lock()
			defer w.mu.Unlock()
			if w.ctx.Err() == nil { // frames for this node can no longer be sent
				w.streamErr = fmt.Errorf("a stream to %s has ended: %w", key.addr, err)
			}
		})
	}

	return s
}

// wireStream is a stream to a node.
type wireStream struct {
	queue chan *corepb.PackedFrame

	mu      sync.Mutex
	last    uint64
	waiting map[uint64]func(*corepb.FrameResponse) // response callbacks by frame ID; nil once the stream has closed
}

func (s *wireStream) send(frame *corepb.PackedFrame, done func(*corepb.FrameResponse)) {
	s.mu.Lock()
	ended := s.waiting == nil
	if !ended {
		s.last++
		frame.Id = s.last
		s.waiting[frame.Id] = done
	}

	s.mu.Unlock()

	if ended {
		done(nil)
		return
	}

	s.queue <- frame // never blocks: the queue can hold one frame per sender
}

func (s *wireStream) run(ctx context.Context, addr string) error {
	defer func() {
		s.mu.Lock()
		waiting := s.waiting
		s.waiting = nil
		s.mu.Unlock()

		for _, done := range waiting {
			done(nil)
		}
	}()

	conn, err := grpc.NewClient("passthrough:"+addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		return err
	}
	defer conn.Close()

	ctx, cancel := context.WithCancel(ctx)
	var writing sync.WaitGroup
	defer writing.Wait()
	defer cancel()

	st, err := corepb.NewDataClient(conn).Frames(ctx)
	if err != nil {
		return err
	}

	writing.Go(func() {
		for {
			select {
			case frame := <-s.queue:
				if st.SendMsg(frame) != nil {
					return // the reader reports the error
				}
			case <-ctx.Done():
				return
			}
		}
	})

	for {
		resp, err := st.Recv()
		if err != nil {
			return err
		}

		s.mu.Lock()
		done := s.waiting[resp.Id]
		delete(s.waiting, resp.Id)
		s.mu.Unlock()

		if done != nil {
			done(resp)
		}
	}
}

// loadStats accumulates the results of frames. All counts are numbers of checks.
type loadStats struct {
	mu                              sync.Mutex
	due, unsent                     int // checks scheduled, and those not sent because no sender was free
	good, rejected, late, responded int
	took                            []time.Duration // latency of each frame that was served in time
	length                          time.Duration   // time from the start of the run to the last response
}

func (o *loadStats) note(resp *corepb.FrameResponse, took time.Duration) {
	o.mu.Lock()
	defer o.mu.Unlock()

	o.responded += frameOps
	switch {
	case resp.GetError().GetReason() == corepb.FrameError_REASON_OVERLOADED:
		o.rejected += frameOps
	case resp == nil || resp.Error != nil || len(resp.Results) != frameOps || took > overloadTimeout:
		o.late += frameOps
	default:
		for _, one := range resp.Results {
			if one.Code == 0 {
				o.good++
			} else {
				o.late++
			}
		}
		o.took = append(o.took, took)
	}
}

// sentChecks returns how many checks were sent.
func (o *loadStats) sentChecks() int { return o.due - o.unsent }

// runClosedLoop runs a closed loop with a fixed number of frames in flight per shard, and returns the checks served per second.
func (w *wire) runClosedLoop(depth int, length time.Duration) float64 {
	var o loadStats
	var running sync.WaitGroup
	begin := time.Now()
	for _, l := range w.shards {
		for range depth {
			running.Go(func() {
				for responded := make(chan struct{}, 1); time.Since(begin) < length && w.ctx.Err() == nil; <-responded {
					if !l.trySend(func(resp *corepb.FrameResponse, took time.Duration) {
						o.note(resp, took)
						responded <- struct{}{}
					}) {
						return // unreachable, because depth is less than wireSenders
					}
				}
			})
		}
	}
	running.Wait()
	return float64(o.good) / time.Since(begin).Seconds()
}

// runOpenLoop runs an open loop: it sends checks at a fixed rate, regardless of responses, and returns when all have completed.
func (w *wire) runOpenLoop(perSecond float64, length time.Duration) (*loadStats, error) {
	o := &loadStats{}
	begin := time.Now()
	tick := time.NewTicker(time.Millisecond)
	defer tick.Stop()

	for now := begin; now.Sub(begin) < length && w.ctx.Err() == nil; now = <-tick.C {
		for due := int(now.Sub(begin).Seconds() * perSecond); o.due+frameOps <= due; o.due += frameOps {
			if l := w.shards[o.due/frameOps%len(w.shards)]; !l.trySend(o.note) {
				o.unsent += frameOps
			}
		}
	}

	for end := time.Now(); time.Since(end) < 30*time.Second; time.Sleep(10 * time.Millisecond) {
		o.mu.Lock()
		all := o.responded == o.sentChecks()
		o.mu.Unlock()

		if all {
			o.length = time.Since(begin)
			w.mu.Lock()
			defer w.mu.Unlock()
			return o, w.streamErr
		}
	}

	return o, errors.New("some frames got no response within 30 seconds, not even a rejection")
}
