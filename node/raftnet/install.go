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
	chunkBytes = 256 << 10
	// A transfer may take installBase plus one second for each installRate bytes. Pauses because of Config.SnapshotRate
	// do not count.
	installBase = 30 * time.Second
	installRate = 1 << 20
)

// installStall is how long each side of a transfer waits for progress of the other. Meanwhile, the receiver's main loop
// is blocked, so this must not be long. Tests change it.
var installStall = 15 * time.Second

// InstallSnapshot implements raft.Transport. It uses a separate connection.
func (g *GroupTransport) InstallSnapshot(id raft.ServerID, _ raft.ServerAddress, q *raft.InstallSnapshotRequest, a *raft.InstallSnapshotResponse, data io.Reader) error {
	var err error
	if g.silent.heard(id, q.Term) == nil {
		if err = g.install(id, q, a, data); err != nil {
			g.silent.begin(id, q.Term)
		}
	} else {
		// Do not keep the snapshot until the replica answers: it needs disk space and would be outdated. Raft makes a
		// new one then.
		if c, ok := data.(io.Closer); ok {
			_ = c.Close() // Raft closes it again and reports errors
		}
		if err = g.awaitSign(id, &raft.AppendEntriesRequest{RPCHeader: q.RPCHeader, Term: q.Term}); err == nil {
			err = errWasSilent
			g.retry(q.Term, 0)
		}
	}

	if err != nil {
		return fmt.Errorf("send snapshot to %s: %w", id, err)
	}
	return nil
}

func (g *GroupTransport) install(id raft.ServerID, q *raft.InstallSnapshotRequest, a *raft.InstallSnapshotResponse, data io.Reader) error {
	target := nodeOf(string(id))
	p, err := g.n.peer(target)
	if err != nil {
		return err
	}

	conn, err := p.conn(bulkConn)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancelCause(g.n.outgoing(g.n.ctx, target))
	defer cancel(nil)

	t := &transfer{g: g, closed: g.closed(), cancel: cancel, limit: installBase + time.Duration(q.Size/installRate)*time.Second}
	if !g.n.spawn(func() { t.watch(ctx) }) {
		return ErrClosed
	}

	st, err := conn.NewStream(ctx, &installDesc, methodInstall)
	if err == nil {
		k, body := appendRequest(nil, q)
		head := (&frame{kind: k, group: g.group, to: string(id), from: g.replica, body: body}).append([]byte{formatVersion})
		var answer []byte
		if answer, err = t.send(st, head, data); err == nil {
			return decodeAnswer(answer, a)
		}
	}

	if cause := context.Cause(ctx); cause != nil {
		return fmt.Errorf("%w: %w", cause, err)
	}
	return err
}

// transfer is a snapshot that is being sent.
type transfer struct {
	g      *GroupTransport
	closed <-chan struct{}
	cancel context.CancelCauseFunc
	limit  time.Duration // maximum duration of the transfer, without pauses
	pauses atomic.Int64  // total time that it waited because of the rate limit, in nanoseconds
	steps  atomic.Int64  // number of sent messages
	sent   atomic.Bool   // everything was sent, and the other side is still working
}

// send sends the snapshot and returns the response.
func (t *transfer) send(st grpc.ClientStream, head []byte, data io.Reader) ([]byte, error) {
	err := st.SendMsg(&head)
	for err == nil {
		t.steps.Add(1)
		chunk := make([]byte, t.g.n.snapshotPacer.chunk(chunkBytes)) // gRPC keeps it

		n, readErr := io.ReadFull(data, chunk)
		if n > 0 {
			begin := time.Now()
			t.g.n.snapshotPacer.wait(st.Context(), n)
			t.pauses.Add(int64(time.Since(begin)))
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

	t.sent.Store(true)
	if err == nil {
		err = st.CloseSend()
	}
	if err != nil && !errors.Is(err, io.EOF) { // io.EOF: RecvMsg has the reason
		return nil, err
	}

	var answer []byte
	err = st.RecvMsg(&answer)
	return answer, err
}

// watch cancels the transfer if it makes no progress, takes too long, or this replica is no longer the leader. Raft
// waits for transfers before it shuts down.
func (t *transfer) watch(ctx context.Context) {
	tick := time.NewTicker(installStall / 8)
	defer tick.Stop()

	begin := time.Now()
	steps := t.steps.Load()
	since := begin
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

			if time.Since(begin)-time.Duration(t.pauses.Load()) > t.limit {
				t.cancel(errTimeout)
				return
			}

			if now := t.steps.Load(); now != steps || t.sent.Load() {
				steps, since = now, time.Now()
			} else if time.Since(since) > installStall {
				t.cancel(errTimeout)
				return
			}
		}
	}
}

// mayLead returns false if the Raft instance is not the leader. If this is unknown, it returns true.
func (g *GroupTransport) mayLead() bool {
	r, ok := g.state().(interface{ State() raft.RaftState })
	return !ok || r.State() == raft.Leader
}

// serveInstall receives a snapshot for a replica: first its announcement, then the data. The response is sent when Raft
// has installed it.
func (n *Net) serveInstall(st grpc.ServerStream) error {
	from, err := n.sender(st.Context())
	if err != nil {
		return err
	}

	var b []byte
	if err := st.RecvMsg(&b); err != nil {
		return err
	}

	var f *frame
	err = readFrames(b, func(next *frame) error {
		if f != nil || next.kind != kindSnapshot || nodeOf(next.from) != from {
			return fmt.Errorf("%w: announcement of a snapshot", wire.ErrCorrupt)
		}
		f = next
		return nil
	})
	if err == nil && f == nil {
		err = fmt.Errorf("%w: announcement of a snapshot", wire.ErrCorrupt)
	}

	if err != nil {
		return status.Error(codes.InvalidArgument, err.Error())
	}

	g, err := n.local(f.group, f.to)
	if err != nil {
		return status.Error(codes.NotFound, err.Error())
	}

	request, err := decodeRequest(f.kind, f.body)
	if err != nil {
		n.refused(from, err)
		return status.Error(codes.InvalidArgument, err.Error())
	}

	ctx, cancel := context.WithCancel(st.Context())
	defer cancel()
	defer context.AfterFunc(n.ctx, cancel)()

	r := &snapshotReader{ctx: ctx, chunks: make(chan []byte, 4), left: request.(*raft.InstallSnapshotRequest).Size}
	if !n.spawn(func() { r.receive(st) }) { // ends when this function returns, because the stream ends then
		return status.Error(codes.Unavailable, ErrClosed.Error())
	}

	answer, err := g.deliver(ctx, request, r)
	if err != nil {
		return status.Error(codes.Unknown, err.Error())
	}

	out, err := appendAnswer(nil, answer)
	if err != nil {
		return err
	}
	return st.SendMsg(&out)
}

// snapshotReader is the reader from which Raft reads the snapshot. It returns an error if the stream does not have
// exactly the announced number of bytes.
type snapshotReader struct {
	ctx    context.Context
	chunks chan []byte
	end    error // why the stream ended; set before chunks is closed
	rest   []byte
	left   int64
	err    error // returned by all later reads, too, because Raft reads until an error
}

func (r *snapshotReader) receive(st grpc.ServerStream) {
	defer close(r.chunks)
	for {
		var b []byte
		if r.end = st.RecvMsg(&b); r.end != nil {
			return
		}
		if len(b) == 0 {
			continue // must not count as progress
		}

		select {
		case r.chunks <- b:
		case <-r.ctx.Done():
			r.end = r.ctx.Err()
			return
		}
	}
}

func (r *snapshotReader) Read(p []byte) (int, error) {
	if r.err == nil && len(r.rest) == 0 {
		r.err = r.next()
	}
	if r.err != nil {
		return 0, r.err
	}

	n := copy(p, r.rest)
	r.rest = r.rest[n:]
	return n, nil
}

func (r *snapshotReader) next() error {
	stall := time.NewTimer(installStall)
	defer stall.Stop()

	select {
	case b, ok := <-r.chunks:
		switch r.left -= int64(len(b)); {
		case !ok && errors.Is(r.end, io.EOF) && r.left > 0:
			return io.ErrUnexpectedEOF
		case !ok:
			return r.end
		case r.left < 0:
			return fmt.Errorf("%w: the snapshot is larger than announced", wire.ErrCorrupt)
		}

		r.rest = b
		return nil
	case <-stall.C:
		return fmt.Errorf("receive a snapshot: %w", errTimeout)
	case <-r.ctx.Done():
		return r.ctx.Err()
	}
}
