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
)

// stream sends frames to one node and receives the answers. When it breaks, all unanswered frames get an error, and the
// next frame opens a new stream.
type stream struct {
	ctx    context.Context
	cancel context.CancelFunc

	mu      sync.Mutex
	queue   []*pb.FrameRequest
	pending map[uint64]func(*pb.FrameResponse, error)
	lastID  uint64
	broken  error
	wake    chan struct{}
}

// errBroken means that the stream broke. The node may have received the frame.
var errBroken = errors.New("connection lost")

// send queues a frame for a node. It calls done once, on another goroutine. If send returns an error, the frame was not
// sent, and done is not called.
func (c *Conn) send(addr string, q *pb.FrameRequest, done func(*pb.FrameResponse, error)) error {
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
	q.Id = s.lastID
	s.pending[q.Id] = done
	s.queue = append(s.queue, q)

	select {
	case s.wake <- struct{}{}:
	default:
	}
	return nil
}

// connectTimeout is how long a frame waits for a connection before it tries another node.
const connectTimeout = 2 * time.Second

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

	s := &stream{pending: make(map[uint64]func(*pb.FrameResponse, error)), wake: make(chan struct{}, 1)}
	s.ctx, s.cancel = context.WithCancel(c.ctx)
	c.streams[addr] = s
	c.goroutines.Go(func() { s.run(conn, c.explain) })
	return s, nil
}

// run opens the stream, and receives answers until it breaks.
func (s *stream) run(conn *grpc.ClientConn, explain func(error) error) {
	defer s.cancel()
	late := time.AfterFunc(connectTimeout, s.cancel)
	st, err := pb.NewDataClient(conn).Frames(s.ctx)
	if !late.Stop() && err == nil {
		err = context.DeadlineExceeded
	}

	if err != nil {
		s.end(cmp.Or(Denial(err), fmt.Errorf("%w: %w", errNotSent, explain(err))))
		return
	}

	var writer sync.WaitGroup
	writer.Go(func() { s.write(st) })

	for {
		r, err := st.Recv()
		if err != nil {
			err = streamError(st, err)
			s.cancel()
			s.end(err)
			break
		}

		s.mu.Lock()
		done := s.pending[r.Id]
		delete(s.pending, r.Id)
		s.mu.Unlock()

		if done != nil {
			done(r, nil)
		}
	}
	writer.Wait()
}

// streamError returns the error for the unanswered frames of a stream that ended with err. A node sends headers before it
// reads frames, so a refusal without headers means that none was executed. After a later one, the frames are retried
// on a new stream, which has the current token.
func streamError(st grpc.ClientStream, err error) error {
	if denial := Denial(err); denial != nil || status.Code(err) == codes.ResourceExhausted {
		if header, _ := st.Header(); header == nil {
			return cmp.Or(denial, fmt.Errorf("%w: %w", errNotSent, err))
		}
	}
	return fmt.Errorf("%w: %w", errBroken, err)
}

// errNotSent means that the node has not received the frame.
var errNotSent = errors.New("no connection")

func (s *stream) write(st grpc.BidiStreamingClient[pb.FrameRequest, pb.FrameResponse]) {
	for {
		select {
		case <-s.ctx.Done():
			return
		case <-s.wake:
		}

		runtime.Gosched()
		s.mu.Lock()
		queue := s.queue
		s.queue = nil
		s.mu.Unlock()

		for _, q := range queue {
			if st.Send(q) != nil {
				return // the stream has ended, and run reports the reason
			}
		}
	}
}

// end fails all unanswered frames.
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
