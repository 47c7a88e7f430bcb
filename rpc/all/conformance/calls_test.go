package conformance

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"iter"
	"net/http"
	"net/http/httptest"
	"runtime/debug"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/known/emptypb"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// callTimeout bounds long polls and idle streams.
const callTimeout = 15 * time.Second

// call is one attempt to send the request of a sample.
type call struct {
	*sample
	principal *access.Principal
	key       string                // idempotency key, or ""
	message   proto.Message         // replaces the sample's request if it is set
	intercept servetest.Interceptor // wraps the frames of a call that is not itself in a frame, if it is set
}

// context returns the context of the call's request.
func (c call) context(parent context.Context) context.Context {
	ctx := access.With(parent, c.principal)
	if c.intercept != nil {
		return servetest.Intercept(ctx, c.intercept)
	}
	return ctx
}

func (c call) allHeaders() []string {
	if c.key == "" {
		return c.headers
	}
	return append([]string{options.HeaderKey, c.key}, c.headers...)
}

// reply is a response as JSON, or an error.
type reply struct {
	json           string
	reason, detail string
	skipped        bool // a warning says that an item of a batch was skipped
}

func (a reply) String() string { return fmt.Sprintf("%.600s", cmp.Or(a.json, a.reason+": "+a.detail)) }

func replyOf(m proto.Message, err error) reply {
	if err != nil {
		kind := serve.KindOf(err)
		if kind == serve.Internal { // third-party protocols have their own status codes
			kind = serve.KindOfStatus(status.Code(err))
		}
		return reply{reason: kind.Reason, detail: err.Error()}
	}

	text, err := protojson.MarshalOptions{UseProtoNames: true, EmitUnpopulated: true}.Marshal(m)
	if err != nil {
		return reply{reason: serve.Internal.Reason, detail: "the response cannot be encoded: " + err.Error()}
	}
	return reply{json: string(text)}
}

// operation returns the operation of a sample.
func (r *run) operation(s *sample) serve.Info {
	for _, op := range r.ops {
		if op.Name == s.op || (op.HTTP && patternMatches(op.Name, s.op)) {
			return op
		}
	}

	r.t.Fatalf("%s: %s has no operation %s", s.location, r.typ.Area, s.op)
	return serve.Info{}
}

// patternMatches reports whether an http.ServeMux pattern matches a request line such as "GET /a".
func patternMatches(pattern, line string) bool {
	method, path, isHTTP := strings.Cut(line, " ")
	if !isHTTP {
		return false
	}

	mux := http.NewServeMux()
	mux.Handle(pattern, http.NotFoundHandler())
	_, found := mux.Handler(httptest.NewRequestWithContext(context.Background(), method, path, nil))
	return found == pattern
}

func (r *run) newMessage(name protoreflect.FullName) proto.Message {
	t, err := protoregistry.GlobalTypes.FindMessageByName(name)
	if err != nil {
		r.t.Fatalf("message %s: %v", name, err)
	}
	return t.New().Interface()
}

// methodOf returns the gRPC method of an operation, or nil.
func methodOf(op serve.Info) protoreflect.MethodDescriptor {
	name := strings.ReplaceAll(strings.TrimPrefix(op.Method, "/"), "/", ".")
	d, _ := protoregistry.GlobalFiles.FindDescriptorByName(protoreflect.FullName(name))
	method, _ := d.(protoreflect.MethodDescriptor)
	return method
}

// request builds the protobuf request of a sample. It must not be called for plain HTTP operations.
func (r *run) request(s *sample) (req proto.Message) {
	switch op := r.operation(s); {
	case op.Method != "":
		req = r.newMessage(methodOf(op).Input().FullName())
	case op.FramedRequest != nil && op.Number != 0:
		req = op.FramedRequest()
	default:
		r.t.Fatalf("%s: clients cannot reach %s: add its service to Type.Services", s.location, s.op)
	}

	if err := protojson.Unmarshal([]byte(r.vars.expand(s.request)), req); err != nil {
		r.t.Fatalf("%s: %v", s.location, err)
	}
	return req
}

// send makes a call over the transport that its operation uses. A panic is returned as an internal error.
func (r *run) send(c call) (resp reply) {
	defer func() {
		if p := recover(); p != nil {
			resp = reply{reason: serve.Internal.Reason, detail: fmt.Sprintf("panic: %v\n%s", p, debug.Stack())}
		}
	}()

	op := r.operation(c.sample)
	if op.HTTP {
		return r.overHTTP(c)
	}

	req := proto.Clone(c.message) // services may change their requests
	if req == nil {
		req = r.request(c.sample)
	}
	if op.Method == "" {
		return r.inFrame(c, req)
	}

	ctx, cancel := context.WithTimeout(c.context(r.t.Context()), callTimeout)
	defer cancel()

	ctx = metadata.NewIncomingContext(ctx, metadata.Pairs(c.allHeaders()...))
	if !op.Stream {
		ctx = serve.WithWarnings(ctx)
		resp = replyOf(r.Conn.Table.Call(ctx, op.Method, req))
		resp.skipped = slices.ContainsFunc(serve.Warnings(ctx), func(w string) bool { return strings.HasPrefix(w, "skipped ") })
		return resp
	}

	st := &singleResponseStream{ctx: ctx, cancel: cancel, request: req}
	if err := r.Conn.Table.Stream(op.Method, st); st.reply == nil {
		return replyOf(nil, cmp.Or(err, ctx.Err(), context.Canceled))
	}
	return replyOf(st.reply, nil)
}

func (r *run) overHTTP(c call) reply {
	method, path, _ := strings.Cut(r.vars.expand(c.op), " ")
	req := httptest.NewRequestWithContext(c.context(r.t.Context()), method, path, strings.NewReader(r.vars.expand(c.request)))
	for pair := range slices.Chunk(c.allHeaders(), 2) {
		req.Header.Set(pair[0], pair[1])
	}

	w := httptest.NewRecorder()
	r.Server.HTTP.ServeHTTP(w, req)

	var problem struct{ Reason, Detail string }
	switch {
	case w.Code >= http.StatusBadRequest && json.Unmarshal(w.Body.Bytes(), &problem) == nil && problem.Reason != "":
		return reply{reason: problem.Reason, detail: problem.Detail}
	case w.Code == http.StatusInternalServerError: // in the format of a third-party protocol
		return reply{reason: serve.Internal.Reason, detail: w.Body.String()}
	case w.Code == http.StatusNoContent:
		return reply{json: "{}"}
	}

	return reply{json: w.Body.String()}
}

// inFrame sends the request in a frame and returns the first reply that is an error or matches the sample, or else the last
// reply. It tries each shard in turn, because only the SDK knows how to route the operation.
func (r *run) inFrame(c call, req proto.Message) (resp reply) {
	for got := range r.inEachShard(c, req) {
		if resp = got; got.reason != "" || r.matchesSample(c.sample, got) {
			break
		}
	}
	return resp
}

// inFirstShard sends the request in a frame and returns the reply of the first shard that owns the operation.
func (r *run) inFirstShard(c call, req proto.Message) reply {
	for got := range r.inEachShard(c, req) {
		return got
	}
	return reply{}
}

// inEachShard sends a frame to each shard in turn, and yields the replies of the shards that own the operation. If none does,
// it yields the last rejection. The frame's client ID is derived from the call's idempotency key.
func (r *run) inEachShard(c call, req proto.Message) iter.Seq[reply] {
	op := r.operation(c.sample)
	client := sha256.Sum256([]byte(cmp.Or(c.key, fmt.Sprint(r.frames.Add(1)))))
	return func(yield func(reply) bool) {
		request, err := proto.Marshal(req)
		if err != nil {
			yield(reply{reason: serve.Invalid.Reason, detail: err.Error()}) // as the SDK does
			return
		}

		var rejection reply
		belongs := false
		for _, shard := range r.Topology().Shards {
			got := r.sendFrame(c, &corepb.PackedFrame{
				Client: client[:16], Shard: shard.ID, Seq: 1, Query: op.Number >= serve.FirstQuery,
				Ops: servetest.Packed(&corepb.Op{Type: uint32(op.Type), Method: uint32(op.Number), Request: request}),
			})
			if strings.Contains(got.detail, "belongs to shard") {
				rejection = got
				continue
			}

			belongs = true
			if !yield(got) {
				return
			}
		}

		if !belongs {
			yield(rejection)
		}
	}
}

// sendFrame sends a frame with one operation.
func (r *run) sendFrame(c call, f *corepb.PackedFrame) reply {
	response := r.As(c.principal).Frames(f)[0]
	if len(response.Results) != 1 {
		return reply{reason: serve.Unavailable.Reason, detail: response.String()}
	}

	result := response.Results[0]
	if result.Code != 0 {
		return reply{reason: result.Reason, detail: result.Message}
	}
	return r.decodeFrameReply(c.sample, result.Response)
}

func (r *run) decodeFrameReply(s *sample, encoded []byte) reply {
	var m proto.Message = new(emptypb.Empty)
	if name := s.value(responseType); name != "" {
		m = r.newMessage(protoreflect.FullName(name))
	} else if method := methodOf(r.operation(s)); method != nil {
		m = r.newMessage(method.Output().FullName())
	}
	return replyOf(m, proto.Unmarshal(encoded, m))
}

// singleResponseStream is a fake server stream whose client sends one request and disconnects after the first response.
type singleResponseStream struct {
	grpc.ServerStream
	ctx            context.Context
	cancel         context.CancelFunc
	request, reply proto.Message
}

func (s *singleResponseStream) Context() context.Context { return s.ctx }

func (*singleResponseStream) SendHeader(metadata.MD) error { return nil }

func (s *singleResponseStream) RecvMsg(m any) error {
	if s.request == nil {
		<-s.ctx.Done()
		return s.ctx.Err()
	}

	proto.Merge(m.(proto.Message), s.request)
	s.request = nil
	return nil
}

func (s *singleResponseStream) SendMsg(m any) error {
	if s.reply == nil {
		s.reply = proto.Clone(m.(proto.Message))
	}
	s.cancel()
	return nil
}
