package tenant_test

import (
	"testing"

	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	sessionspb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/queues"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

const frameCreate, frameRevoke = 1, 5 // method numbers of the sessions type

func opOf(typeID, method uint32, req proto.Message) *corepb.Op {
	request, _ := proto.Marshal(req)
	return &corepb.Op{Type: typeID, Method: method, Request: request}
}

// frame returns a frame for the shard that the routing key name hashes to. It uses the op's type id as the sequence number, so sending
// an op of the same type again is a retry.
func (c caller) frame(name string, op *corepb.Op) *corepb.PackedFrame {
	return &corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: c.cluster.ShardForKey(name).ID, Seq: uint64(op.Type), Ops: servetest.Packed(op)}
}

func (c caller) send(name string, op *corepb.Op) *corepb.OpResult {
	return c.cluster.As(c.principal).Frames(c.frame(name, op))[0].Results[0]
}

func TestRetryWithMoreGrantsReturnsOriginalResult(t *testing.T) {
	withTenants(t, func(shop, _, root caller) {
		parent := shop.field("task_id", `POST queues/shop%2Fa/tasks {"type":"t"}`)
		session := shop.field("session_id", `POST sessions {"user_id":"shop/a"}`)
		for _, op := range []*corepb.Op{
			opOf(queues.TypeID, queuespb.FrameEnqueue, &queuespb.NewTask{Queue: "shop/a", Type: "t", DependsOn: []string{parent}}),
			opOf(sessions.TypeID, frameRevoke, &sessionspb.RevokeSessionRequest{SessionId: session}),
		} {
			if first, again := shop.send("shop/a", op), root.send("shop/a", op); first.Code != 0 || !proto.Equal(first, again) {
				shop.t.Errorf("got %v and then %v, want the same success", first, again)
			}
		}
	})
}

// A malicious client can make request fingerprints collide, so that the stored result of one request is returned for another.
func TestIdempotencyRecordDoesNotLeakAcrossTenants(t *testing.T) {
	withTenants(t, func(shop, bank, _ caller) {
		c := shop.cluster
		t := shop.t

		own := "shop/a"
		for c.ShardForKey(own) != c.ShardForKey("bank/a") {
			own += "a"
		}

		bank.want(200, `POST queues/bank%2Fa/tasks {"type":"t"}`)
		for _, opFor := range []func(string) *corepb.Op{
			func(name string) *corepb.Op {
				return opOf(queues.TypeID, queuespb.FrameLease, &queuespb.LeaseRequest{Queue: name})
			},
			func(name string) *corepb.Op {
				return opOf(sessions.TypeID, frameCreate, &sessionspb.CreateSessionRequest{UserId: name})
			},
		} {
			op := opFor("bank/a")
			req := bank.frame(own, op)
			call, err := c.Conn.Type(op.Type).NewBatch(1).Prepare(0, op.Method, op.Request, serve.RequestIdentity{Frame: req, Principal: bank.principal})
			if err == nil {
				_, err = c.Propose(t.Context(), req.Shard, &fsm.Frame{Client: [16]byte(req.Client), Seq: req.Seq, Deadline: servetest.Now(), Calls: []fsm.Call{call}})
			}
			if err != nil {
				t.Fatal(err)
			}
			if r := shop.send(own, opFor(own)); len(r.Response) > 0 {
				t.Errorf("got %q, want no task or token", r.Response)
			}
		}
	})
}
