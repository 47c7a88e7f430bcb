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

// Register adds the peer service to s, which must have been created with ServerOptions.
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

// encodeCall returns the message for a unary call: the length-prefixed method name, followed by the request.
func encodeCall(method string, req []byte) []byte {
	return append(wire.AppendText(nil, method), req...)
}

// serveCall is the server side of Call. It is registered as a stream handler so that it can authenticate the peer before
// it reads the request.
func (n *Net) serveCall(st grpc.ServerStream) error {
	ctx := st.Context()
	from, member, err := n.authenticate(ctx)
	if err != nil {
		return err
	}

	if !member {
		if !from.conn.callActive.CompareAndSwap(false, true) {
			return n.reject(from.NodeID, errors.New("an unauthenticated client sent concurrent calls"))
		}
		defer from.conn.callActive.Store(false)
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
		return n.reject(from.NodeID, fmt.Errorf("an unauthenticated client called %.64q", method))
	case !ok || d.Failed():
		return status.Errorf(codes.Unimplemented, "no method %q: upgrade this node", method)
	}

	resp, err := h(ctx, from, d.Rest())
	switch {
	case errors.Is(err, ErrRejected):
		return n.reject(from.NodeID, err)
	case err != nil:
		return status.Error(codes.Unknown, err.Error())
	}
	return st.SendMsg(&resp)
}

// serveFrames is the server side of a stream of frames. It dispatches the peer's requests until the stream closes.
func (n *Net) serveFrames(st grpc.ServerStream) error {
	from, err := n.authenticateMember(st.Context())
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(st.Context())
	in := &inbound{net: n, from: from, ctx: ctx, responses: newQueue(0), queues: make(map[senderKey]chan inboundRequest)}
	unregister := context.AfterFunc(n.ctx, cancel)
	defer func() {
		unregister()
		cancel()
		in.wg.Wait()
	}()

	in.wg.Go(func() {
		defer cancel()
		_ = in.responses.write(ctx, st.SendMsg) // the peer sees a failure as a closed stream
	})

	lastAuth := time.Now()
	for {
		var b []byte
		if err := st.RecvMsg(&b); err != nil {
			if errors.Is(err, io.EOF) {
				return nil
			}
			n.probe(from)
			return err
		}

		if time.Since(lastAuth) > reauthInterval {
			if _, err := n.authenticateMember(st.Context()); err != nil {
				return err
			}
			lastAuth = time.Now()
		}

		if err := readFrames(b, in.dispatch); err != nil {
			n.log.Error("invalid message from another node", "peer", from, "error", err)
			return status.Error(codes.InvalidArgument, err.Error())
		}
	}
}

// inbound is the state of an incoming stream of frames.
type inbound struct {
	net       *Net
	from      string // node id
	ctx       context.Context
	responses *queue
	wg        sync.WaitGroup                    // the response writer, and one worker per queue
	queues    map[senderKey]chan inboundRequest // used only by the goroutine that reads the stream
}

// senderKey identifies a sending replica. Each has its own queue and worker, so its requests reach Raft in order and a
// slow group does not block the other groups on the stream.
type senderKey struct {
	group uint32
	from  string
}

// inboundRequest is a decoded request that is queued for a local replica.
type inboundRequest struct {
	g   *GroupTransport
	id  uint64
	req any
}

// senderQueueLength is the capacity of a sender's queue. Raft has only a few requests in flight per follower.
const senderQueueLength = 64

// maxSenderQueues bounds the queues, and thus the goroutines, of a stream. Queues of deleted replicas are never removed,
// so a long-lived stream can reach the limit. The stream is then closed, and the new stream starts with no queues.
const maxSenderQueues = 4096

// dispatch responds to a request or queues it for Raft, without waiting for Raft. An error that affects only this
// request is sent to the peer as a failure frame. dispatch returns an error only to close the whole stream.
func (in *inbound) dispatch(f *frame) error {
	if nodeOf(f.from) != in.from {
		return fmt.Errorf("%w: frame of replica %q from node %q", wire.ErrCorrupt, f.from, in.from)
	}

	if f.kind == kindTerms {
		body, err := in.net.serveTerms(f.body)
		if err != nil {
			in.net.logRejection(in.from, err)
			in.fail(f.id, err)
			return nil
		}

		in.send(&frame{kind: kindResponse, id: f.id, body: body})
		return nil
	}

	g, err := in.net.localReplica(f.group, f.to)
	if err != nil {
		in.fail(f.id, err)
		return nil
	}

	if f.kind == kindSnapshot { // snapshots must use methodInstall, which also carries the data
		return fmt.Errorf("%w: unexpected snapshot in a stream of frames", wire.ErrCorrupt)
	}

	req, err := decodeRequest(f.kind, f.body)
	if err != nil {
		in.net.logRejection(in.from, err)
		in.fail(f.id, err)
		return nil
	}

	// Heartbeats skip the sender's queue when possible, so that a busy main loop does not delay the response.
	if appendReq, ok := req.(*raft.AppendEntriesRequest); ok && isHeartbeat(appendReq) {
		if resp := g.respondToHeartbeat(appendReq); resp != nil {
			in.respond(f.id, resp)
			return nil
		}
	}

	key := senderKey{f.group, f.from}
	queue := in.queues[key]
	if queue == nil {
		if len(in.queues) >= maxSenderQueues {
			return fmt.Errorf("the stream has reached its limit of %d sending replicas: open a new stream", len(in.queues))
		}
		queue = make(chan inboundRequest, senderQueueLength)
		in.queues[key] = queue
		in.wg.Go(func() { in.run(queue) })
	}

	select {
	case queue <- inboundRequest{g, f.id, req}:
	default:
		in.fail(f.id, errBusy)
	}
	return nil
}

// run is the worker for one sending replica. It delivers the queued requests to Raft one at a time.
func (in *inbound) run(queue chan inboundRequest) {
	for {
		select {
		case <-in.ctx.Done():
			return
		case w := <-queue:
			resp, err := w.g.deliver(in.ctx, w.req, nil)
			if err != nil {
				in.fail(w.id, err)
				continue
			}

			// Respond from a callback, so that Raft can handle the next request while these entries are being synced.
			w.g.whenDurable(w.req, resp, func(err error) {
				if err != nil {
					in.fail(w.id, err)
				} else {
					in.respond(w.id, resp)
				}
			})
		}
	}
}

func (in *inbound) respond(id uint64, resp any) {
	body, err := appendResponse(nil, resp)
	if err != nil {
		in.fail(id, err)
		return
	}
	in.send(&frame{kind: kindResponse, id: id, body: body})
}

// send enqueues a response frame. Errors are ignored: if the frame is dropped, the peer's request times out.
func (in *inbound) send(f *frame) { _ = in.net.push(in.from, f, in.responses.push) }

func (in *inbound) fail(id uint64, err error) {
	in.send(&frame{kind: kindFailure, id: id, body: []byte(err.Error())})
}

// localReplica returns the transport of a replica on this node. A replica id includes a generation, so requests
// addressed to an earlier replica of the same group fail.
func (n *Net) localReplica(group uint32, replica string) (*GroupTransport, error) {
	n.mu.Lock()
	defer n.mu.Unlock()

	g := n.groups[group]
	if g == nil || g.replica != replica {
		return nil, fmt.Errorf("%w: %s in group %d", errNoReplica, replica, group)
	}
	return g, nil
}

// isHeartbeat reports whether req is a heartbeat: an append without entries, log position or commit index.
func isHeartbeat(req *raft.AppendEntriesRequest) bool {
	return len(req.Entries) == 0 && req.PrevLogEntry == 0 && req.PrevLogTerm == 0 && req.LeaderCommitIndex == 0
}

// respondToHeartbeat responds to a heartbeat without waiting for Raft's main loop, and without changing Raft's state. It
// returns nil if the caller must deliver the heartbeat like any other request.
func (g *GroupTransport) respondToHeartbeat(req *raft.AppendEntriesRequest) *raft.AppendEntriesResponse {
	state := g.state()
	if state == nil {
		return nil
	}

	header := raft.RPCHeader{ProtocolVersion: raft.ProtocolVersionMax, ID: []byte(g.replica), Addr: []byte(g.replica)}
	switch term := state.CurrentTerm(); {
	case req.Term < term:
		return &raft.AppendEntriesResponse{RPCHeader: header, Term: term, LastLog: state.LastIndex()}
	case req.Term > term:
		return nil // only the main loop may advance the term
	}

	// The main loop must still see the heartbeat, to reset its election timer. If its queue is full, the loop may be
	// stuck, and the replica must not appear healthy.
	select {
	case g.consumer <- raft.RPC{Command: req, RespChan: make(chan raft.RPCResponse, 1)}:
		return &raft.AppendEntriesResponse{RPCHeader: header, Term: req.Term, LastLog: state.LastIndex(), Success: true}
	default:
		return nil
	}
}

// deliver passes a request to Raft's main loop and waits for the response. r is the data of a snapshot, or nil.
func (g *GroupTransport) deliver(ctx context.Context, req any, r io.Reader) (any, error) {
	respCh := make(chan raft.RPCResponse, 1)
	select {
	case g.consumer <- raft.RPC{Command: req, Reader: r, RespChan: respCh}:
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-g.closed():
		return nil, ErrClosed
	}

	select {
	case result := <-respCh:
		return result.Response, result.Error
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-g.closed():
		return nil, ErrClosed
	}
}
