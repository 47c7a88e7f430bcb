package conn

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"runtime"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/sleep"
)

// stream multiplexes frames for all shards over one gRPC stream to a node. Responses may arrive in any order and are matched
// to requests by ID. When the stream breaks, all pending frames get an error, and the next frame opens a new stream.
type stream struct {
	ctx    context.Context
	cancel context.CancelFunc
	wake   sleep.Wakeup // wakes the writer

	mu      sync.Mutex
	queue   []*pb.FrameRequest                        // not yet written
	pending map[uint64]func(*pb.FrameResponse, error) // callbacks by request ID
	lastID  uint64                                    // unlike a sequence number, a request ID is new for each attempt
	open    frameStream                               // nil until the first response has arrived
	writing bool                                      // the writer is using the gRPC stream
	broken  error                                     // why the stream ended; nil while it is open
}

// frameStream is the gRPC stream that carries frames.
type frameStream = grpc.BidiStreamingClient[pb.FrameRequest, pb.FrameResponse]

// errBroken means that the stream broke. The node may have received the frame.
var errBroken = errors.New("connection lost")

// send queues a frame for the node at addr without blocking. It calls done once, on another goroutine. If send returns an error,
// the frame was not sent and done is not called.
func (c *Conn) send(addr string, req *pb.FrameRequest, done func(*pb.FrameResponse, error)) error {
	s, err := c.stream(addr)
	if err != nil {
		return err
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	if s.broken != nil {
		return s.broken
	}

	s.lastID++
	req.Id = s.lastID
	s.pending[req.Id] = done

	// If the node has responded to all earlier frames, gRPC's send buffer is empty and Send cannot block, so the writer is not needed.
	if s.open != nil && len(s.pending) == 1 && !s.writing {
		_ = s.open.Send(req) // if the stream has ended, run reports the reason
		return nil
	}

	s.queue = append(s.queue, req)
	s.wake.Signal()
	return nil
}

// connectTimeout is how long opening a stream may take before the attempt fails.
const connectTimeout = 2 * time.Second

// stream returns the stream to addr. If there is no live one, it starts opening one in the background.
func (c *Conn) stream(addr string) (*stream, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.closed {
		return nil, ErrClosed
	}
	if s := c.streams[addr]; s != nil && s.ctx.Err() == nil {
		return s, nil
	}

	conn, err := c.nodeLocked(addr)
	if err != nil {
		return nil, err
	}

	s := &stream{pending: make(map[uint64]func(*pb.FrameResponse, error)), wake: sleep.NewWakeup()}
	s.ctx, s.cancel = context.WithCancel(c.ctx)
	c.streams[addr] = s
	c.goroutines.Go(func() { s.run(conn, c.withAdvice) })
	return s, nil
}

// run opens the stream, starts the writer, and dispatches responses until the stream breaks.
func (s *stream) run(conn *grpc.ClientConn, explain func(error) error) {
	defer s.cancel()

	connectTimer := time.AfterFunc(connectTimeout, s.cancel)
	st, err := pb.NewDataClient(conn).Frames(s.ctx)
	if !connectTimer.Stop() && err == nil {
		err = context.DeadlineExceeded
	}
	if err != nil {
		s.end(cmp.Or(AsAuthError(err), fmt.Errorf("%w: %w", errNotSent, explain(err))))
		return
	}

	var writer sync.WaitGroup
	writer.Go(func() { s.write(st) })

	for {
		resp, err := st.Recv()
		if err != nil {
			err = streamError(st, err)
			s.cancel()
			s.end(err)
			break
		}

		s.mu.Lock()
		done := s.pending[resp.Id]
		delete(s.pending, resp.Id)
		s.open = st
		s.mu.Unlock()

		if done != nil {
			done(resp, nil)
		}
	}
	writer.Wait()
}

// streamError returns the error for the pending frames of a stream that ended with err. A node sends its headers before it reads
// any frame, so a rejection without headers proves that no frame was executed. A rejection after the headers is treated as a broken
// stream: the frames are retried on a new stream, which carries the current token.
func streamError(st grpc.ClientStream, err error) error {
	isUnavailableNode := status.Code(err) == codes.Unavailable && !isNoResponse(err) // such as a node of another cluster
	if denial := AsAuthError(err); denial != nil || status.Code(err) == codes.ResourceExhausted || isUnavailableNode {
		if header, _ := st.Header(); header == nil {
			return cmp.Or(denial, fmt.Errorf("%w: %w", errNotSent, err))
		}
	}
	return fmt.Errorf("%w: %w", errBroken, err)
}

// errNotSent means that the node has not received the frame.
var errNotSent = errors.New("no connection")

// write sends queued requests until the stream ends.
func (s *stream) write(st frameStream) {
	for {
		select {
		case <-s.ctx.Done():
			return
		case <-s.wake:
		}

		// Yield, so that frames that are about to be queued go out together.
		runtime.Gosched()

		s.mu.Lock()
		queue := s.queue
		s.queue = nil
		s.writing = true
		s.mu.Unlock()

		for _, req := range queue {
			if st.Send(req) != nil {
				return // the stream has ended, and run reports the reason
			}
		}

		s.mu.Lock()
		s.writing = false
		s.mu.Unlock()
	}
}

// end marks the stream as broken and fails all pending frames with err.
func (s *stream) end(err error) {
	s.mu.Lock()
	s.broken = err
	pending := s.pending
	s.pending = nil
	s.mu.Unlock()

	for _, done := range pending {
		done(nil, err)
	}
}
