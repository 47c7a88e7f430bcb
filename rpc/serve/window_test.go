package serve_test

import (
	"encoding/binary"
	"fmt"
	"math/bits"
	"sync/atomic"
	"testing"
	"time"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc/metadata"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// forge returns a frame whose first operation has the client id fsm.OneShotClientID(hash). It finds the frame's client id
// and sequence number by inverting XXH3 for a 32-byte input.
func forge(hash xxh3.Uint128, shard uint32) *corepb.PackedFrame {
	var p1, p2, p4 uint64 = 0x9e3779b185ebca87, 0xc2b2ae3d27d4eb4f, 0x85ebca77c2b2ae63
	const secret0, secret2, secret3 = 0xbe4ba423396cfeb8, 0xdb979083e96dd4de, 0x1f67b3b7a4a44072

	divide := func(x, odd uint64) uint64 {
		inverse := odd
		for range 5 {
			inverse *= 2 - odd*inverse
		}
		return x * inverse
	}

	unmix := func(h uint64) uint64 {
		h = divide(h^h>>32, 0x165667919e3779f9)
		return h ^ h>>37
	}

	for sum := unmix(hash.Lo); ; hash.Hi += 1 << 32 { // client ids omit these bits, so they may vary
		rest := unmix(-hash.Hi) - 32*p2 - sum*p4
		if rest%4 != 0 {
			continue
		}

		low := divide(rest/4, (p1-p4)/4)
		group := uint64(bits.ReverseBytes32(shard))
		seq := (low ^ 32*p1) - group
		hi, lo := bits.Mul64((seq>>32<<32|group)^secret2, seq<<32>>32^secret3)
		client := binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(nil, secret0), ((sum-low)^hi^lo)-secret0)
		return &corepb.PackedFrame{Client: client, Shard: shard, Seq: bits.ReverseBytes64(bits.RotateLeft64(seq, 32)), DeadlineMs: int64(servetest.Now())}
	}
}

func TestAForgedFrameCannotReachTheResultOfAnIdempotencyKey(t *testing.T) {
	withRules(t, func(t *testing.T, c *servetest.Cluster, _ *atomic.Int32) {
		bank := servetest.Principal(t, "bank", "write")
		shard := c.ShardForKey("a").ID
		wantRemaining(t, c.As(bank), 9, "Idempotency-Key", "order-1")

		ctx := metadata.NewIncomingContext(access.With(t.Context(), bank), metadata.Pairs(options.HeaderKey, "order-1"))
		hash := xxh3.HashString128(serve.IdempotencyKey(ctx))
		req := forge(hash, shard)

		id := serve.OperationClientID([16]byte(req.Client), shard, req.Seq, 0)
		if id != fsm.OneShotClientID(hash.Bytes()) {
			t.Fatalf("forged the id %x for the hash %x", id, hash.Bytes())
		}

		out, err := serve.FrameCaller(c, serve.RequestIdentity{Frame: req}).Propose(t.Context(), shard, serve.CallID{Number: 1}, fsm.Noop())
		if err != nil || out.Replayed {
			t.Errorf("got %+v, %v, want no stored result", out, err)
		}

		id = serve.ScopedClientID(id) // if accepted, a frame with this client id would overwrite the stored result
		c.Frames(&corepb.PackedFrame{Client: id[:], Shard: shard, Seq: 1 + fsm.MaxWindow, AckUpTo: 1, Ops: servetest.Packed(opOn(9, wholeAreaOp, ""))})
		wantRemaining(t, c.As(bank), 9, "Idempotency-Key", "order-1")
	})
}

func TestReadOnlyPrincipalsCannotExhaustClientRecords(t *testing.T) {
	withRules(t, func(t *testing.T, c *servetest.Cluster, _ *atomic.Int32) {
		reader := servetest.Principal(t, "reader", "read")
		ops := []*corepb.Op{opOn(1, 1, "a")}
		sent := 0
		flood := func() (recorded int) {
			for ; recorded < 2000; recorded++ {
				sent++
				req := &corepb.PackedFrame{Client: fmt.Appendf(nil, "%16d", sent), Shard: c.ShardForKey("a").ID, Seq: 1, Ops: servetest.Packed(ops...)}
				if c.As(reader).Frames(req)[0].Error.GetReason() == corepb.FrameError_REASON_OVERLOADED {
					break
				}
			}
			return recorded
		}
		burst := flood()
		time.Sleep(time.Second)
		const kept = 3 * fsm.MaxDeadline / 1000 // seconds
		if rate := flood(); rate == 0 || burst+rate*kept > fsm.MaxClients/2 {
			t.Errorf("got %d records in a burst and %d records/s, want a nonzero rate that leaves capacity for writers", burst, rate)
		}
		wantReasons(t, c, servetest.Principal(t, "writer", "write"), ops, "")
	})
}
