package process_test

import (
	"errors"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/client/holdfasttest"
)

// rawCodec is a codec for messages of type []byte, which are sent unchanged.
type rawCodec struct{}

func (rawCodec) Marshal(v any) ([]byte, error)   { return v.([]byte), nil }
func (rawCodec) Unmarshal(b []byte, v any) error { *v.(*[]byte) = b; return nil }
func (rawCodec) Name() string                    { return "proto" }

func TestUndecodableRequestIsInvalid(t *testing.T) {
	conn := dial(t, holdfasttest.Start(t, 1))
	for _, method := range []string{
		"/holdfast.v1.Limits/Check", "/holdfast.v1.Policies/GetPolicy", "/holdfast.v1.Cluster/Status", "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit",
		"/grpc.health.v1.Health/Check",
	} {
		var resp []byte
		err := conn.Invoke(t.Context(), method, []byte{0xff, 0xff, 0xff}, &resp, grpc.ForceCodec(rawCodec{}))
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: got error %v, want INVALID_ARGUMENT", method, err)
		}
	}
}

func TestUndecodableStreamRequestIsInvalid(t *testing.T) {
	conn := dial(t, holdfasttest.Start(t, 1))
	for _, method := range []string{
		"/holdfast.v1.Data/Frames", "/holdfast.v1.Sessions/Follow", "/grpc.health.v1.Health/Watch", "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
	} {
		st, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, method, grpc.ForceCodec(rawCodec{}))
		if err != nil {
			t.Fatal(err)
		}

		if err := errors.Join(st.SendMsg([]byte{0xff, 0xff, 0xff}), st.CloseSend()); err != nil {
			t.Fatal(err)
		}

		var resp []byte
		if err := st.RecvMsg(&resp); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: got error %v, want INVALID_ARGUMENT", method, err)
		}
	}
}

func TestRateLimitCheckWithInvalidUTF8AcceptsIdempotencyKey(t *testing.T) {
	conn := dial(t, holdfasttest.Start(t, 1))
	for _, key := range []string{"", "once", "once"} {
		var resp []byte
		ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", key)
		if err := conn.Invoke(ctx, "/holdfast.v1.Limits/Check", []byte("\x0a\x02\xff\xfe"), &resp, grpc.ForceCodec(rawCodec{})); err != nil {
			t.Errorf("with key %q: %v", key, err)
		}
	}
}
