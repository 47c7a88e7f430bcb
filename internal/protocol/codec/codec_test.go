package codec_test

import (
	"bytes"
	"testing"
	"time"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
)

// messages returns messages with and without generated functions.
func messages() map[string]proto.Message {
	weight := uint32(3)
	return map[string]proto.Message{
		"check":    &limitspb.CheckRequest{ClientId: "c", Resource: "/r", Weight: &weight, Policies: []string{"a", "b"}},
		"empty":    &limitspb.CheckRequest{},
		"response": &limitspb.CheckResponse{Allowed: true, RemainingQuota: 7, ResetTime: &timestamppb.Timestamp{Seconds: 5, Nanos: 6}, Limits: []*limitspb.LimitState{{PolicyId: "p1", Limit: 9, Window: 0.5}, {}}},
		"frame":    &corepb.FrameRequest{Client: make([]byte, 16), Shard: 1, Seq: 2, Ops: []*corepb.Op{{Type: 1, Method: 2, Request: []byte("x")}}},
		"packed":   &corepb.PackedFrame{Client: make([]byte, 16), Shard: 1, Seq: 2, Ops: [][]byte{{8, 1}, {}}},
		"plain":    &limitspb.CreatePolicyRequest{Name: "n", RateLimit: 5},
	}
}

func TestEncodingMatchesProtobufLibrary(t *testing.T) {
	for name, m := range messages() {
		t.Run(name, func(t *testing.T) {
			ours, err := codec.Marshal(m)
			if err != nil {
				t.Fatal(err)
			}

			decoded := m.ProtoReflect().New().Interface()
			if err := proto.Unmarshal(ours, decoded); err != nil || !proto.Equal(m, decoded) {
				t.Errorf("the protobuf library decodes %v, %v", decoded, err)
			}

			theirs, err := proto.Marshal(m)
			if err != nil {
				t.Fatal(err)
			}

			decoded = m.ProtoReflect().New().Interface()
			if err := codec.Unmarshal(theirs, decoded); err != nil || !proto.Equal(m, decoded) {
				t.Errorf("Unmarshal decodes %v, %v", decoded, err)
			}

			appended, err := codec.Append([]byte("before"), m)
			if err != nil || !bytes.Equal(appended, append([]byte("before"), ours...)) {
				t.Errorf("Append returns %q, %v", appended, err)
			}

			slices, err := codec.GRPC{}.Marshal(m)
			if err != nil || !bytes.Equal(slices.Materialize(), ours) {
				t.Errorf("GRPC.Marshal returns %q, %v", slices.Materialize(), err)
			}

			decoded = m.ProtoReflect().New().Interface()
			if err := (codec.GRPC{}).Unmarshal(mem.BufferSlice{mem.SliceBuffer(theirs)}, decoded); err != nil || !proto.Equal(m, decoded) {
				t.Errorf("GRPC.Unmarshal decodes %v, %v", decoded, err)
			}
		})
	}
}

// gRPC reuses buffers, so old content must not appear in messages of any size.
func TestMarshalOverwritesPooledBuffers(t *testing.T) {
	for _, size := range []int{1, 300, 2 << 10, 30 << 10, 40 << 10, 2 << 20} {
		for fill := range byte(3) {
			m := &corepb.FrameRequest{Client: make([]byte, 16), Shard: 1, Ops: []*corepb.Op{{Request: bytes.Repeat([]byte{fill}, size)}}}
			want, err := codec.Marshal(m)
			if err != nil {
				t.Fatal(err)
			}

			slices, err := codec.GRPC{}.Marshal(m)
			if err != nil || !bytes.Equal(slices.Materialize(), want) {
				t.Errorf("%d bytes with value %d: GRPC.Marshal and Marshal differ, or error %v", size, fill, err)
			}
			slices.Free()
		}
	}
}

func TestAppendReusesBufferCapacity(t *testing.T) {
	buf := make([]byte, 0, 1024)
	got, err := codec.Append(buf, messages()["response"])
	if err != nil || &got[0] != &buf[:1][0] {
		t.Errorf("Append allocated a new buffer, or error %v", err)
	}
}

// withoutUnknownFields returns m without unknown fields, because the generated functions drop unknown fields inside timestamps.
func withoutUnknownFields(t *testing.T, m proto.Message) proto.Message {
	b, err := proto.Marshal(m)
	if err != nil {
		t.Fatalf("a message that both decoders accepted cannot be encoded: %v", err)
	}

	decoded := m.ProtoReflect().New().Interface()
	if err := (proto.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(b, decoded); err != nil {
		t.Fatal(err)
	}
	return decoded
}

func FuzzUnmarshal(f *testing.F) {
	for _, m := range messages() {
		b, err := proto.Marshal(m)
		if err != nil {
			f.Fatal(err)
		}
		f.Add(b)
	}

	f.Fuzz(func(t *testing.T, b []byte) {
		// If both decoders accept the input, they must decode the same message.
		for _, empty := range []proto.Message{&corepb.FrameRequest{}, &corepb.PackedFrame{}, &corepb.FrameResponse{}, &limitspb.CheckRequest{}, &limitspb.CheckResponse{}, &limitspb.LeaseRequest{}} {
			theirs := empty.ProtoReflect().New().Interface()
			ours := empty.ProtoReflect().New().Interface()
			if codec.Unmarshal(b, ours) != nil || proto.Unmarshal(b, theirs) != nil {
				// The generated functions return an error for known fields with the wrong wire type, which the protobuf
				// library treats as unknown fields. And they accept strings that are not UTF-8, which the services
				// reject.
				continue
			}

			if !proto.Equal(withoutUnknownFields(t, theirs), withoutUnknownFields(t, ours)) {
				t.Fatalf("%T: %v, want %v", empty, ours, theirs)
			}
		}
	})
}

// Messages from a pool must not contain data of their earlier use.
func TestPooledMessagesAreEmpty(t *testing.T) {
	many := &limitspb.CheckResponse{Allowed: true, PolicyApplied: "p", ResetTime: timestamppb.New(time.Unix(9, 9)), ReleaseToken: "token"}
	for range 3 {
		many.Limits = append(many.Limits, &limitspb.LimitState{PolicyId: "p", Scope: "client", Denied: true, Shadow: true, CurrentUsage: 7})
	}

	few := &limitspb.CheckResponse{Limits: []*limitspb.LimitState{{Limit: 5}}}
	for _, want := range []*limitspb.CheckResponse{many, few, many, {}} {
		m := limitspb.CheckResponseFromVTPool()
		decodeInto(t, m, want)
		m.ReturnToVTPool()
	}

	held := &sessionspb.HeldValidation{Valid: true, Session: &sessionspb.HeldSession{SessionId: []byte("id"), Profile: []byte("profile"), Flagged: true}}
	for _, want := range []*sessionspb.HeldValidation{held, {Reason: "unknown"}, held, {Session: &sessionspb.HeldSession{Type: "web"}}} {
		m := sessionspb.HeldValidationFromVTPool()
		decodeInto(t, m, want)
		m.ReturnToVTPool()
	}
}

func decodeInto(t *testing.T, m, want proto.Message) {
	t.Helper()
	b, err := proto.Marshal(want)
	if err != nil {
		t.Fatal(err)
	}

	if err := codec.Unmarshal(b, m); err != nil || !proto.Equal(m, want) {
		t.Errorf("got %v, want %v (%v)", m, want, err)
	}
}

func TestRequestsWithTooManyItemsAreNotDecoded(t *testing.T) {
	item, err := proto.Marshal(&corepb.FrameRequest{Ops: []*corepb.Op{{Type: 1}}})
	if err != nil {
		t.Fatal(err)
	}

	for items, want := range map[int]int{1 << 17: 1 << 17, 1<<17 + 1: 0} {
		var req corepb.FrameRequest
		target := &codec.Target{Message: &req}
		err := codec.GRPC{}.Unmarshal(mem.BufferSlice{mem.SliceBuffer(bytes.Repeat(item, items))}, target)
		if err != nil || len(req.Ops) != want || (target.Err != nil) != (want == 0) {
			t.Errorf("%d items: got %d and errors %v, %v; want %d", items, len(req.Ops), err, target.Err, want)
		}
	}
}
