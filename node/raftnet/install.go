package raftnet

import (
	"context"
	"errors"
	"fmt"
	"io"
	"sync/atomic"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/storage/wire"
)

const (
	// chunkBytes is the maximum size of a message in a snapshot transfer or fetch.
	chunkBytes = 256 << 10
	// A transfer times out after installBaseTimeout plus one second per installMinRate bytes. Time spent throttled by
	// Config.SnapshotRate does not count.
	installBaseTimeout = 30 * time.Second
	installMinRate     = 1 << 20
	// readAheadChunks is how many chunks the receiver buffers ahead of Raft.
	readAheadChunks = 4
)

// installStallTimeout is how long either side of a transfer waits for the other to make progress. It must be short,
// because the receiver's Raft main loop is blocked during a transfer. It is a variable so that tests can change it.
var installStallTimeout = 15 * time.Second

// InstallSnapshot implements raft.Transport. It streams the snapshot over the bulk connection. If the target is known to
// be unreachable, it discards the snapshot, waits until it is reachable, and then fails so that Raft tries again.
func (g *GroupTransport) InstallSnapshot(
	id raft.ServerID, _ raft.ServerAddress, req *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader,
) error {
	if g.unreachable.whenReachable(id, req.Term) != nil {
		return fmt.Errorf("send snapshot to %s: %w", id, g.postponeInstall(id, req, data))
	}

	if err := g.install(id, req, resp, data); err != nil {
		g.unreachable.add(id, req.Term)
		return fmt.Errorf("send snapshot to %s: %w", id, err)
	}
	return nil
}

// postponeInstall closes the snapshot and waits until the target is reachable again. It always returns an error, so that Raft
// retries with a new snapshot.
func (g *GroupTransport) postponeInstall(id raft.ServerID, req *raft.InstallSnapshotRequest, data io.Reader) error {
	// Holding the snapshot while waiting would pin disk space, and it would be outdated by the time the replica returns.
	if c, ok := data.(io.Closer); ok {
		_ = c.Close() // Raft closes it again and reports errors
	}

	if err := g.awaitReachable(id, &raft.AppendEntriesRequest{RPCHeader: req.RPCHeader, Term: req.Term}); err != nil {
		return err
	}

	g.resumeReplication(req.Term, 0)
	return errReachableAgain
}

// install performs one transfer: a header message with the encoded request, then the data in chunks, then the response.
func (g *GroupTransport) install(
	id raft.ServerID, req *raft.InstallSnapshotRequest, resp *raft.InstallSnapshotResponse, data io.Reader,
) error {
	target := nodeOf(string(id))
	p, err := g.net.peer(target)
	if err != nil {
		return err
	}

	conn, err := p.conn(bulkConn)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancelCause(g.net.withIdentity(g.net.ctx, target))
	defer cancel(nil)

	timeout := installBaseTimeout + time.Duration(req.Size/installMinRate)*time.Second
	t := &transfer{g: g, closed: g.closed(), cancel: cancel, timeout: timeout}
	if !g.net.spawn(func() { t.watch(ctx) }) {
		return ErrClosed
	}

	st, err := conn.NewStream(ctx, &installDesc, methodInstall)
	if err == nil {
		k, body := appendRequest(nil, req)
		header := (&frame{kind: k, group: g.group, to: string(id), from: g.replica, body: body}).append([]byte{formatVersion})
		var encoded []byte
		if encoded, err = t.send(st, header, data); err == nil {
			return decodeResponse(encoded, resp)
		}
	}

	// If watch canceled the transfer, gRPC reports only "canceled", so add the cause.
	if cause := context.Cause(ctx); cause != nil {
		return fmt.Errorf("%w: %w", cause, err)
	}
	return err
}

// transfer is an outgoing snapshot transfer. send updates the atomic fields, and watch reads them from another goroutine.
type transfer struct {
	g       *GroupTransport
	closed  <-chan struct{} // closed when the transport is closed
	cancel  context.CancelCauseFunc
	timeout time.Duration // maximum duration of the transfer, excluding throttled time

	throttled atomic.Int64 // total time spent waiting for the rate limiter, in nanoseconds
	messages  atomic.Int64 // number of messages sent
	allSent   atomic.Bool  // all data has been sent, and the response is outstanding
}

// send sends the header and the data, and returns the encoded response.
func (t *transfer) send(st grpc.ClientStream, header []byte, data io.Reader) ([]byte, error) {
	err := st.SendMsg(&header)
	for err == nil {
		t.messages.Add(1)
		chunk := make([]byte, t.g.net.snapshotPacer.chunkSize(chunkBytes)) // not reused: gRPC retains the buffer

		n, readErr := io.ReadFull(data, chunk)
		if n > 0 {
			start := time.Now()
			t.g.net.snapshotPacer.wait(st.Context(), n)
			t.throttled.Add(int64(time.Since(start)))
			chunk = chunk[:n]
			err = st.SendMsg(&chunk)
		}

		if errors.Is(readErr, io.EOF) || errors.Is(readErr, io.ErrUnexpectedEOF) {
			break
		}
		if readErr != nil {
			return nil, fmt.Errorf("read the snapshot: %w", readErr)
		}
	}

	t.allSent.Store(true)
	if err == nil {
		err = st.CloseSend()
	}
	if err != nil && !errors.Is(err, io.EOF) { // after io.EOF, RecvMsg returns the stream's status
		return nil, err
	}

	var resp []byte
	err = st.RecvMsg(&resp)
	return resp, err
}

// checksPerTimeout sets the interval of this package's polling loops: each divides its timeout by this number.
const checksPerTimeout = 8

// watch cancels the transfer if it stalls or times out, if this replica loses leadership, or if the transport is closed.
// Raft waits for its transfers when it shuts down, so a transfer must not hang.
func (t *transfer) watch(ctx context.Context) {
	tick := time.NewTicker(installStallTimeout / checksPerTimeout)
	defer tick.Stop()

	start := time.Now()
	lastCount := t.messages.Load()
	lastProgress := start
	for {
		select {
		case <-ctx.Done():
			return
		case <-t.closed:
			t.cancel(ErrClosed)
			return
		case <-tick.C:
			if !t.g.mayLead() {
				t.cancel(errNotLeader)
				return
			}

			if time.Since(start)-time.Duration(t.throttled.Load()) > t.timeout {
				t.cancel(errTimeout)
				return
			}

			// Waiting for the receiver to install the snapshot is not a stall; only the overall timeout applies.
			if count := t.messages.Load(); count != lastCount || t.allSent.Load() {
				lastCount = count
				lastProgress = time.Now()
			} else if time.Since(lastProgress) > installStallTimeout {
				t.cancel(errTimeout)
				return
			}
		}
	}
}

// mayLead reports whether the attached Raft instance is the leader. It also returns true if the state is unknown.
func (g *GroupTransport) mayLead() bool {
	r, ok := g.state().(interface{ State() raft.RaftState })
	return !ok || r.State() == raft.Leader
}

// serveInstall is the server side of install. It hands the request to the local replica's Raft instance, which reads the
// data as it arrives, and responds once Raft has installed the snapshot.
func (n *Net) serveInstall(st grpc.ServerStream) error {
	from, err := n.authenticateMember(st.Context())
	if err != nil {
		return err
	}

	var b []byte
	if err := st.RecvMsg(&b); err != nil {
		return err
	}

	// The header must be exactly one snapshot frame, from a replica on the authenticated node.
	var f *frame
	err = readFrames(b, func(next *frame) error {
		if f != nil || next.kind != kindSnapshot || nodeOf(next.from) != from {
			return fmt.Errorf("%w: snapshot header", wire.ErrCorrupt)
		}
		f = next
		return nil
	})
	if err == nil && f == nil {
		err = fmt.Errorf("%w: snapshot header", wire.ErrCorrupt)
	}
	if err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}

	g, err := n.localReplica(f.group, f.to)
	if err != nil {
		return status.Error(codes.NotFound, err.Error())
	}

	req, err := decodeRequest(f.kind, f.body)
	if err != nil {
		n.logRejection(from, err)
		return status.Error(codes.InvalidArgument, err.Error())
	}

	ctx, cancel := context.WithCancel(st.Context())
	defer cancel()
	defer context.AfterFunc(n.ctx, cancel)()

	r := &snapshotReader{ctx: ctx, chunks: make(chan []byte, readAheadChunks), remaining: req.(*raft.InstallSnapshotRequest).Size}
	if !n.spawn(func() { r.receive(st) }) { // exits when this handler returns, which closes the stream
		return status.Error(codes.Unavailable, ErrClosed.Error())
	}

	resp, err := g.deliver(ctx, req, r)
	if err != nil {
		return status.Error(codes.Unknown, err.Error())
	}

	out, err := appendResponse(nil, resp)
	if err != nil {
		return err
	}
	return st.SendMsg(&out)
}

// snapshotReader is the io.Reader from which Raft reads an incoming snapshot. It fails unless the stream carries exactly
// the number of bytes declared in the header.
type snapshotReader struct {
	ctx       context.Context
	chunks    chan []byte // filled and closed by receive
	streamErr error       // why the stream ended; set by receive before it closes chunks

	// The remaining fields are used only by the goroutine that calls Read.
	unread    []byte // rest of the current chunk
	remaining int64  // declared bytes not yet taken from chunks
	err       error  // sticky, because Raft drains the reader until it gets an error
}

// receive moves chunks from the stream to r.chunks. It runs in its own goroutine so that Read can time out.
func (r *snapshotReader) receive(st grpc.ServerStream) {
	defer close(r.chunks)
	for {
		var b []byte
		if r.streamErr = st.RecvMsg(&b); r.streamErr != nil {
			return
		}
		if len(b) == 0 {
			continue // an empty chunk must not reset the stall timeout
		}

		select {
		case r.chunks <- b:
		case <-r.ctx.Done():
			r.streamErr = r.ctx.Err()
			return
		}
	}
}

func (r *snapshotReader) Read(p []byte) (int, error) {
	if r.err == nil && len(r.unread) == 0 {
		r.err = r.next()
	}
	if r.err != nil {
		return 0, r.err
	}

	n := copy(p, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}

// next waits for the next chunk and stores it in r.unread. It returns io.EOF after the last chunk of a complete snapshot.
func (r *snapshotReader) next() error {
	stall := time.NewTimer(installStallTimeout)
	defer stall.Stop()

	select {
	case b, ok := <-r.chunks:
		r.remaining -= int64(len(b))
		switch {
		case !ok && errors.Is(r.streamErr, io.EOF) && r.remaining > 0:
			return io.ErrUnexpectedEOF
		case !ok:
			return r.streamErr
		case r.remaining < 0:
			return fmt.Errorf("%w: the snapshot is larger than its declared size", wire.ErrCorrupt)
		}

		r.unread = b
		return nil
	case <-stall.C:
		return fmt.Errorf("receive a snapshot: %w", errTimeout)
	case <-r.ctx.Done():
		return r.ctx.Err()
	}
}
