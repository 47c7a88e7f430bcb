package raftnet

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/storage/wire"
)

// The gRPC service between nodes. Its messages are byte slices: see codec.go.
const (
	serviceName   = "holdfast.peer.v1.Peer"
	methodFrames  = "/" + serviceName + "/Frames"
	methodInstall = "/" + serviceName + "/Install"
	methodFetch   = "/" + serviceName + "/Fetch"
	methodCall    = "/" + serviceName + "/Call"
)

var (
	framesDesc  = grpc.StreamDesc{StreamName: "Frames", ServerStreams: true, ClientStreams: true}
	fetchDesc   = grpc.StreamDesc{StreamName: "Fetch", ServerStreams: true, ClientStreams: true}
	installDesc = grpc.StreamDesc{StreamName: "Install", ServerStreams: true, ClientStreams: true}
)

// Register adds the service for other nodes to a gRPC server.
func (n *Net) Register(s *grpc.Server) {
	frames := framesDesc
	install := installDesc
	fetch := fetchDesc
	call := grpc.StreamDesc{StreamName: "Call"}
	frames.Handler = func(srv any, st grpc.ServerStream) error { return n.serveFrames(st) }
	install.Handler = func(srv any, st grpc.ServerStream) error { return n.serveInstall(st) }
	fetch.Handler = func(srv any, st grpc.ServerStream) error { return n.serveFetch(st) }
	call.Handler = func(srv any, st grpc.ServerStream) error { return n.serveCall(st) }

	s.RegisterService(&grpc.ServiceDesc{
		ServiceName: serviceName,
		HandlerType: (*any)(nil),
		Streams:     []grpc.StreamDesc{frames, install, fetch, call},
	}, n)
}

func encodeCall(method string, request []byte) []byte {
	return append(wire.AppendText(nil, method), request...)
}

// serveCall handles a call. It checks the caller before it reads the request.
func (n *Net) serveCall(st grpc.ServerStream) error {
	ctx := st.Context()
	from, member, err := n.caller(ctx)
	if err != nil {
		return err
	}

	if !member {
		if !from.conn.busy.CompareAndSwap(false, true) {
			return n.refuse(from.NodeID, errors.New("a stranger sent several requests at the same time"))
		}
		defer from.conn.busy.Store(false)
	}

	var b []byte
	if err := st.RecvMsg(&b); err != nil {
		return err
	}

	d := wire.NewDecoder(b)
	method := d.Text()

	h, ok := n.handler(method, member)
	switch {
	case !ok && !member:
		return n.refuse(from.NodeID, fmt.Errorf("a stranger called %.64q", method))
	case !ok || d.Bad():
		return status.Errorf(codes.Unimplemented, "no method %q: upgrade this node", method)
	}

	answer, err := h(ctx, from, d.Rest())
	switch {
	case errors.Is(err, ErrRejected):
		return n.refuse(from.NodeID, err)
	case err != nil:
		return status.Error(codes.Unknown, err.Error())
	}
	return st.SendMsg(&answer)
}

// serveFrames handles the requests of another node's replicas until the stream ends.
func (n *Net) serveFrames(st grpc.ServerStream) error {
	from, err := n.sender(st.Context())
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(st.Context())
	in := &inbound{n: n, from: from, ctx: ctx, answers: newQueue(0), lanes: make(map[lane]chan work)}
	stopped := context.AfterFunc(n.ctx, cancel)
	defer func() {
		stopped()
		cancel()
		in.work.Wait()
	}()

	in.work.Go(func() {
		defer cancel()
		_ = in.answers.write(ctx, st.SendMsg) // after a failure, the other node notices that the stream has ended
	})

	for checked := time.Now(); ; {
		var b []byte
		if err := st.RecvMsg(&b); err != nil {
			if errors.Is(err, io.EOF) {
				return nil
			}
			n.suspect(from)
			return err
		}

		if time.Since(checked) > checkAgain {
			if _, err := n.sender(st.Context()); err != nil {
				return err
			}
			checked = time.Now()
		}

		if err := readFrames(b, in.take); err != nil {
			n.log.Error("invalid message from another node", "peer", from, "error", err)
			return status.Error(codes.InvalidArgument, err.Error())
		}
	}
}

// inbound is a stream with requests of another node.
type inbound struct {
	n       *Net
	from    string // node id
	ctx     context.Context
	answers *queue
	work    sync.WaitGroup
	lanes   map[lane]chan work // only used by the stream's reader
}

// lane identifies requests that must be handled in order: those of one replica to another.
type lane struct {
	group uint32
	from  string
}

type work struct {
	g       *GroupTransport
	id      uint64
	request any
}

// laneLength is the maximum number of waiting requests in a lane. Raft sends only a few at the same time.
const laneLength = 64

// maxLanes is the maximum number of lanes of a stream, because each has a goroutine. Lanes of deleted replicas remain
// until the stream ends, so a long-lived stream can reach this limit. Then it ends, and the next one starts without
// lanes.
const maxLanes = 4096

// take handles a request. An error ends the stream.
func (in *inbound) take(f *frame) error {
	if nodeOf(f.from) != in.from {
		return fmt.Errorf("%w: frame of replica %q from node %q", wire.ErrCorrupt, f.from, in.from)
	}

	if f.kind == kindTerms {
		body, err := in.n.serveTerms(f.body)
		if err != nil {
			in.n.refused(in.from, err)
			in.fail(f.id, err)
			return nil
		}

		in.send(&frame{kind: kindAnswer, id: f.id, body: body})
		return nil
	}

	g, err := in.n.local(f.group, f.to)
	if err != nil {
		in.fail(f.id, err)
		return nil
	}

	if f.kind == kindSnapshot { // snapshots have their own method, which also transfers the data
		return fmt.Errorf("%w: unexpected snapshot in a stream of frames", wire.ErrCorrupt)
	}

	request, err := decodeRequest(f.kind, f.body)
	if err != nil {
		in.n.refused(in.from, err)
		in.fail(f.id, err)
		return nil
	}

	if q, ok := request.(*raft.AppendEntriesRequest); ok && isHeartbeat(q) {
		if answer := g.answerHeartbeat(q); answer != nil {
			in.answer(f.id, answer)
			return nil
		}
	}

	key := lane{f.group, f.from}
	queue := in.lanes[key]
	if queue == nil {
		if len(in.lanes) >= maxLanes {
			return fmt.Errorf("the stream has requests of %d replicas: open a new one", len(in.lanes))
		}
		queue = make(chan work, laneLength)
		in.lanes[key] = queue
		in.work.Go(func() { in.run(queue) })
	}

	select {
	case queue <- work{g, f.id, request}:
	default:
		in.fail(f.id, errBusy)
	}
	return nil
}

// run passes the requests of a lane to Raft, one after the other.
func (in *inbound) run(queue chan work) {
	for {
		select {
		case <-in.ctx.Done():
			return
		case w := <-queue:
			answer, err := w.g.deliver(in.ctx, w.request, nil)
			if err != nil {
				in.fail(w.id, err)
				continue
			}

			// Do not wait for the disk, so that Raft can handle the next request while these entries are synced.
			w.g.stored(w.request, answer, func(err error) {
				if err != nil {
					in.fail(w.id, err)
				} else {
					in.answer(w.id, answer)
				}
			})
		}
	}
}

func (in *inbound) answer(id uint64, answer any) {
	body, err := appendAnswer(nil, answer)
	if err != nil {
		in.fail(id, err)
		return
	}
	in.send(&frame{kind: kindAnswer, id: id, body: body})
}

// send sends a response. It ignores errors, because the request of the other node has a timeout.
func (in *inbound) send(f *frame) { _ = in.n.push(in.from, f, in.answers.push) }

func (in *inbound) fail(id uint64, err error) {
	in.send(&frame{kind: kindFailure, id: id, body: []byte(err.Error())})
}

// local returns the transport of a replica on this node. The replica id includes the generation, so requests for an
// older replica fail.
func (n *Net) local(group uint32, replica string) (*GroupTransport, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	g := n.groups[group]
	if g == nil || g.replica != replica {
		return nil, fmt.Errorf("%w: %s in group %d", errNoReplica, replica, group)
	}
	return g, nil
}

// isHeartbeat reports whether an append contains only the leader's term.
func isHeartbeat(q *raft.AppendEntriesRequest) bool {
	return len(q.Entries) == 0 && q.PrevLogEntry == 0 && q.PrevLogTerm == 0 && q.LeaderCommitIndex == 0
}

// answerHeartbeat answers a heartbeat immediately, if its term is not newer than that of the replica. It returns nil if
// Raft's main loop must answer. For the current term, it also passes the heartbeat to the main loop, which must know
// that the leader is alive. If the main loop's queue is full, it returns nil, because a replica whose main loop hangs
// must not seem alive.
func (g *GroupTransport) answerHeartbeat(q *raft.AppendEntriesRequest) *raft.AppendEntriesResponse {
	state := g.state()
	if state == nil {
		return nil
	}

	header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(g.replica), Addr: []byte(g.replica)}
	switch term := state.CurrentTerm(); {
	case q.Term < term:
		return &raft.AppendEntriesResponse{RPCHeader: header, Term: term, LastLog: state.LastIndex()}
	case q.Term > term:
		return nil
	}

	select {
	case g.consumer <- raft.RPC{Command: q, RespChan: make(chan raft.RPCResponse, 1)}:
		return &raft.AppendEntriesResponse{RPCHeader: header, Term: q.Term, LastLog: state.LastIndex(), Success: true}
	default:
		return nil
	}
}

// deliver passes a request to Raft's main loop and waits for the response.
func (g *GroupTransport) deliver(ctx context.Context, request any, r io.Reader) (any, error) {
	answers := make(chan raft.RPCResponse, 1)
	select {
	case g.consumer <- raft.RPC{Command: request, Reader: r, RespChan: answers}:
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-g.closed():
		return nil, ErrClosed
	}

	select {
	case a := <-answers:
		return a.Response, a.Error
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-g.closed():
		return nil, ErrClosed
	}
}
