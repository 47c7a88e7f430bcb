package sessions

import (
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

// protoRequest adapts a protobuf message to the encoder interface.
type protoRequest struct{ proto.Message }

func (req protoRequest) Append(dst []byte) []byte {
	dst, _ = proto.MarshalOptions{}.MarshalAppend(dst, req.Message)
	return dst
}

// withBacklog returns a shard on which n sessions were revoked after receiver 1 subscribed with the given backlog limit.
func withBacklog(t *testing.T, n int, limit uint32) *shard {
	s := newShard(t)
	s.do(OpSubscribe, protoRequest{&pb.Subscriptions{Version: 2, List: []*pb.Subscription{{Receiver: 1, Reasons: 1 << Revoked, MaxBacklog: limit}}}})
	for range n {
		s.revoke(Revoked, s.create("ann", nil))
	}
	return s
}

// wantNotices fails the test unless receiver 1 has the given numbers of pending and dropped notices.
func (s *shard) wantNotices(backlog, dropped uint64) {
	s.t.Helper()
	all := &pb.Outboxes{}
	if err := proto.Unmarshal(s.query(OpOutboxes, protoRequest{&pb.None{}}).Body, all); err != nil {
		s.t.Fatalf("decode: %v", err)
	}

	s.sync()
	if o, rows := OutboxOf(all, 1), s.keysByPrefix()[prefixNotice]; Backlog(o) != backlog || o.Dropped != dropped || rows != int(backlog) {
		s.t.Fatalf("got %v and %d rows, want a backlog of %d and %d dropped", o, rows, backlog, dropped)
	}
}

func TestFullOutboxDropsNotices(t *testing.T) { withBacklog(t, 5, 3).wantNotices(3, 2) }

func TestSubscribeIgnoresOlderVersion(t *testing.T) {
	s := withBacklog(t, 1, 10)
	s.do(OpSubscribe, protoRequest{&pb.Subscriptions{Version: 1}})
	s.wantNotices(1, 0)
}

func TestAttemptsAreRecordedOnce(t *testing.T) {
	s := withBacklog(t, 4, 10)
	for range 2 {
		s.do(OpAttempts, protoRequest{&pb.Attempts{Queue: &pb.QueueName{Receiver: 1}, Outcomes: []pb.Attempts_Outcome{pb.Attempts_FAILED, pb.Attempts_DELIVERED}}})
		s.wantNotices(3, 0)
	}
}

func TestFailedNoticeIsDroppedAfterMaxAge(t *testing.T) {
	s := withBacklog(t, 1, 10)
	failed := []pb.Attempts_Outcome{pb.Attempts_FAILED}
	s.now += fsm.Time(3*day - 1)
	s.do(OpAttempts, protoRequest{&pb.Attempts{Queue: &pb.QueueName{Receiver: 1}, Outcomes: failed}})
	s.wantNotices(1, 0)
	s.now++
	s.do(OpAttempts, protoRequest{&pb.Attempts{Queue: &pb.QueueName{Receiver: 1, Retries: true}, Outcomes: failed}})
	s.wantNotices(0, 1)
}

func TestDeletingReceiverClearsItsNotices(t *testing.T) {
	s := withBacklog(t, 2*clearBatchSize+1, 1000)
	s.do(OpSubscribe, protoRequest{&pb.Subscriptions{Version: 3}})
	s.revoke(Revoked, s.create("ann", nil))

	for range 2 {
		s.now += clearInterval
		s.sweep()
	}

	s.sync()
	if keys := s.keysByPrefix(); keys[prefixNotice] != 0 || keys[prefixClosed] != 0 {
		t.Errorf("got %d notices and %d closed outboxes, want none", keys[prefixNotice], keys[prefixClosed])
	}
}

func TestOutboxEncodings(t *testing.T) {
	sub := &pb.Subscription{Receiver: 1, Reasons: 2, MaxBacklog: 3}
	messagetest.Golden(t, "subscriptions", &pb.Subscriptions{Version: 4, List: []*pb.Subscription{sub}})

	messagetest.Golden(t, "outboxes", &pb.Outboxes{Version: 4, List: []*pb.Outbox{{
		Subscription: sub, Fresh: &pb.NoticeQueue{Head: 5, Tail: 6}, Retries: &pb.NoticeQueue{},
		Delivered: 7, Failures: 8, Dropped: 9, LastError: "e", LastErrorAtMs: 10,
	}}})

	messagetest.Golden(t, "notice", &pb.Notice{Session: sampleKey.Append(nil), Kind: 1, Reason: 2, AtMs: 3, SealedProfile: []byte("p")})
	messagetest.Golden(t, "attempts", &pb.Attempts{
		Queue: &pb.QueueName{Receiver: 1, Retries: true}, First: 2, Error: "e",
		Outcomes: []pb.Attempts_Outcome{pb.Attempts_FAILED, pb.Attempts_DELIVERED, pb.Attempts_FILTERED},
	})
}
