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

// FetchHandler serves a Fetch request by writing the response to w.
type FetchHandler func(req []byte, w io.Writer) error

// Fetch sends req to a peer's Config.OnFetch and streams the response to w. Unlike the response to a Call, this response can be of
// any size, and it counts against the peer's Config.SnapshotRate. Fetch fails if the first bytes take more than ten
// minutes to arrive, or if the transfer then stalls. After an error, w may have received part of the response.
func (n *Net) Fetch(ctx context.Context, nodeID string, req []byte, w io.Writer) error {
	p, err := n.peer(nodeID)
	if err != nil {
		return err
	}

	conn, err := p.conn(bulkConn)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancel(n.withIdentity(ctx, nodeID))
	defer cancel()
	stalled := time.AfterFunc(fetchStartTimeout, cancel)
	defer stalled.Stop()

	st, err := conn.NewStream(ctx, &fetchDesc, methodFetch)
	if err != nil {
		return fmt.Errorf("fetch from node %s: %w", nodeID, err)
	}

	// SendMsg returns io.EOF if the stream has failed. RecvMsg then returns the cause.
	if err := st.SendMsg(&req); err != nil && !errors.Is(err, io.EOF) {
		return fmt.Errorf("fetch from node %s: %w", nodeID, err)
	}

	for {
		var chunk []byte
		err := st.RecvMsg(&chunk)
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("fetch from node %s: %w", nodeID, err)
		}

		stalled.Reset(installStallTimeout)
		if _, err := w.Write(chunk); err != nil {
			return fmt.Errorf("store the response of node %s: %w", nodeID, err)
		}
	}
}

// fetchStartTimeout is how long the peer may take to prepare its response and send the first bytes.
const fetchStartTimeout = 10 * time.Minute

// serveFetch is the server side of Fetch.
func (n *Net) serveFetch(st grpc.ServerStream) error {
	if _, err := n.authenticateMember(st.Context()); err != nil {
		return err
	}

	var req []byte
	if err := st.RecvMsg(&req); err != nil {
		return err
	}
	if n.cfg.OnFetch == nil {
		return status.Error(codes.Unimplemented, "this node does not serve fetch requests")
	}
	return n.cfg.OnFetch(req, pacedStream{st, n})
}

// pacedStream is an io.Writer that sends to a gRPC stream in chunks, throttled to Config.SnapshotRate.
type pacedStream struct {
	grpc.ServerStream
	net *Net
}

func (s pacedStream) Write(b []byte) (int, error) {
	for piece := range slices.Chunk(b, s.net.snapshotPacer.chunkSize(chunkBytes)) {
		s.net.snapshotPacer.wait(s.Context(), len(piece))
		chunk := bytes.Clone(piece) // gRPC retains the buffer after SendMsg returns
		if err := s.SendMsg(&chunk); err != nil {
			return 0, err
		}
	}
	return len(b), nil
}
