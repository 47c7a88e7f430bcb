package codec_test

import (
	"bytes"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/protocol/codec"
)

// SDKs encode frames as FrameRequest, and nodes decode them as PackedFrame. Both must describe the same bytes.
func TestPackedFrameMatchesFrameRequest(t *testing.T) {
	sent := (&pb.FrameRequest{}).ProtoReflect().Descriptor().Fields()
	read := (&pb.PackedFrame{}).ProtoReflect().Descriptor().Fields()
	if sent.Len() != read.Len() {
		t.Errorf("FrameRequest has %d fields, PackedFrame %d", sent.Len(), read.Len())
	}

	for i := range sent.Len() {
		a := sent.Get(i)
		b := read.ByNumber(a.Number())
		if b == nil || a.Name() != b.Name() || a.Cardinality() != b.Cardinality() || (a.Kind() != b.Kind() && a.Name() != "ops") {
			t.Errorf("field %v of FrameRequest is %v in PackedFrame", a, b)
		}
	}

	for _, req := range []*pb.FrameRequest{
		{},
		{
			Client: []byte("0123456789abcdef"), Shard: 3, Seq: 1 << 40, AckUpTo: 5, DeadlineMs: 1_700_000_000_000, Query: true, Id: 9, TimeoutMs: 500,
			Ops: []*pb.Op{{Type: 1, Method: 2, Request: []byte("one")}, {}, {Type: 300, Request: make([]byte, 300)}},
		},
	} {
		encoded, err := codec.Marshal(req)
		if err != nil {
			t.Fatal(err)
		}

		var p pb.PackedFrame
		if err := codec.Unmarshal(bytes.Clone(encoded), &p); err != nil || len(p.Ops) != len(req.Ops) {
			t.Fatalf("%v is decoded with %d operations, error %v", req, len(p.Ops), err)
		}

		for i, packed := range p.Ops {
			var o pb.Op
			if err := codec.Unmarshal(packed, &o); err != nil || !proto.Equal(&o, req.Ops[i]) {
				t.Errorf("operation %d: got %v, %v; want %v", i, &o, err, req.Ops[i])
			}
		}

		if again, err := codec.Marshal(&p); err != nil || !bytes.Equal(again, encoded) {
			t.Errorf("%x is encoded again as %x, %v", encoded, again, err)
		}
	}
}
