package servetest

import (
	"context"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
)

// Frames sends frames on a stream and returns the responses.
func (c *Cluster) Frames(frames ...*pb.PackedFrame) []*pb.FrameResponse {
	c.t.Helper()
	return c.frames(c.t.Context(), frames)
}

func (c *Cluster) frames(ctx context.Context, frames []*pb.PackedFrame) []*pb.FrameResponse {
	c.t.Helper()
	st := &fakeStream{ctx: ctx, frames: frames, done: make(chan struct{})}
	if err := c.Conn.Stream("/holdfast.v1.Data/Frames", st); err != nil {
		c.t.Fatal(err)
	}
	return st.responses
}

// fakeStream is a fake SDK stream that sends frames, and closes after it has received a response to every frame.
type fakeStream struct {
	grpc.ServerStream
	ctx       context.Context
	frames    []*pb.PackedFrame
	sent      int
	responses []*pb.FrameResponse
	done      chan struct{}
}

func (e *fakeStream) Context() context.Context { return e.ctx }

func (*fakeStream) SendHeader(metadata.MD) error { return nil }

func (e *fakeStream) RecvMsg(m any) error {
	if e.sent == len(e.frames) {
		<-e.done
		return io.EOF
	}

	proto.Merge(m.(*pb.PackedFrame), e.frames[e.sent])
	e.sent++
	return nil
}

func (e *fakeStream) SendMsg(r any) error {
	if e.responses = append(e.responses, proto.Clone(r.(*pb.FrameResponse)).(*pb.FrameResponse)); len(e.responses) == len(e.frames) {
		close(e.done)
	}
	return nil
}

// Packed returns encoded operations for a PackedFrame.
func Packed(ops ...*pb.Op) (list [][]byte) {
	for _, o := range ops {
		b, err := proto.Marshal(o)
		if err != nil {
			panic(err) // impossible: only strings can be invalid, and an Op has none
		}
		list = append(list, b)
	}
	return list
}

// REST sends a REST request. It returns the status and the decoded JSON of the response.
func (c *Cluster) REST(method, path, body string, headers ...string) (int, map[string]any) {
	c.t.Helper()
	return c.rest(c.t.Context(), method, path, body, headers)
}

func (c *Cluster) rest(ctx context.Context, method, path, body string, headers []string) (int, map[string]any) {
	c.t.Helper()
	var r io.Reader
	if body != "" {
		r = strings.NewReader(body)
	}

	req := httptest.NewRequestWithContext(ctx, method, path, r)
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}

	w := httptest.NewRecorder()
	c.Server.HTTP.ServeHTTP(w, req)

	decoded := make(map[string]any)
	if err := json.Unmarshal(w.Body.Bytes(), &decoded); err != nil {
		c.t.Fatalf("%s %s: %q: %v", method, path, w.Body, err)
	}

	if kind := w.Header().Get("Content-Type"); (w.Code >= http.StatusBadRequest) != (kind == "application/problem+json") {
		c.t.Errorf("%s %s: got status %d with content type %s", method, path, w.Code, kind)
	}
	return w.Code, decoded
}
