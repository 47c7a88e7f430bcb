package raftnet

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// FetchHandler writes the answer to a request of Fetch.
type FetchHandler func(request []byte, w io.Writer) error

// Fetch copies the answer of another node's Config.OnFetch to w. Unlike the answer of a call, it can have any size. It is
// sent at the rate for snapshots.
func (n *Net) Fetch(ctx context.Context, nodeID string, request []byte, w io.Writer) error {
	p, err := n.peer(nodeID)
	if err != nil {
		return err
	}
	conn, err := p.conn(bulkConn)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(n.outgoing(ctx, nodeID))
	defer cancel()
	stalled := time.AfterFunc(fetchPrepare, cancel)
	defer stalled.Stop()

	st, err := conn.NewStream(ctx, &fetchDesc, methodFetch)
	if err == nil {
		err = st.SendMsg(&request)
	}
	for err == nil {
		var chunk []byte
		if err = st.RecvMsg(&chunk); err == nil {
			stalled.Reset(installStall)
			_, err = w.Write(chunk)
		}
	}
	if errors.Is(err, io.EOF) {
		return nil
	}
	return fmt.Errorf("fetch from node %s: %w", nodeID, err)
}

// fetchPrepare is how long the other node may take until it sends the first bytes.
const fetchPrepare = 10 * time.Minute

func (n *Net) serveFetch(st grpc.ServerStream) error {
	if _, err := n.sender(st.Context()); err != nil {
		return err
	}

	var request []byte
	if err := st.RecvMsg(&request); err != nil {
		return err
	}
	if n.cfg.OnFetch == nil {
		return status.Error(codes.Unimplemented, "this node has nothing to fetch")
	}
	return n.cfg.OnFetch(request, pacedStream{st, n})
}

// pacedStream sends what is written to it at the rate for snapshots.
type pacedStream struct {
	grpc.ServerStream
	n *Net
}

func (s pacedStream) Write(b []byte) (int, error) {
	for piece := range slices.Chunk(b, s.n.snapshotPacer.chunk(chunkBytes)) {
		s.n.snapshotPacer.wait(s.Context(), len(piece))
		chunk := bytes.Clone(piece) // gRPC keeps it
		if err := s.SendMsg(&chunk); err != nil {
			return 0, err
		}
	}
	return len(b), nil
}
