package sessions

import (
	"encoding/binary"
	"fmt"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
)

// A shard has a transactional outbox for each back-channel logout receiver. The command that ends a session also enqueues a notice (a
// pending back-channel logout), so a crash cannot lose the notice. Each outbox has a queue of fresh notices and a retry queue. A failed
// notice moves to the tail of the retry queue, so notices that a receiver always rejects do not block new ones.
var (
	outboxes       = message.Table[pb.Outboxes, *pb.Outboxes]{Prefix: prefixOutboxes}
	closedOutboxes = message.Table[pb.Outbox, *pb.Outbox]{Prefix: prefixClosed}
	notices        = message.Table[pb.Notice, *pb.Notice]{Prefix: prefixNotice}
)

const (
	// MaxNoticeAge is the age in milliseconds after which a failed notice is dropped instead of retried (3 days).
	MaxNoticeAge fsm.Time = 3 * 24 * 3600 * 1000
	// noticeBatchSize is the maximum number of notices that nextNotices returns.
	noticeBatchSize = 32
	// A deleted receiver's notices are removed in batches of clearBatchSize, one batch every clearInterval milliseconds.
	clearBatchSize          = 256
	clearInterval  fsm.Time = 50
)

// Backlog returns the number of notices in an outbox.
func Backlog(o *pb.Outbox) uint64 {
	return o.Fresh.Tail - o.Fresh.Head + o.Retries.Tail - o.Retries.Head
}

// OutboxOf returns the outbox of a receiver, or nil.
func OutboxOf(all *pb.Outboxes, receiver uint64) *pb.Outbox {
	for _, o := range all.GetList() {
		if o.Subscription.Receiver == receiver {
			return o
		}
	}
	return nil
}

// queue is one of an outbox's two FIFO queues. A caller that modifies it must store the outbox.
type queue struct {
	*pb.NoticeQueue
	prefix string
}

func outboxKey(o *pb.Outbox) string {
	return string(binary.BigEndian.AppendUint64(nil, o.Subscription.Receiver))
}

func queueOf(o *pb.Outbox, retries bool) queue {
	if retries {
		return queue{o.Retries, outboxKey(o) + "r"}
	}
	return queue{o.Fresh, outboxKey(o) + "f"}
}

func (q queue) key(position uint64) string {
	return string(binary.BigEndian.AppendUint64([]byte(q.prefix), position))
}

func (q queue) at(r message.Reader, position uint64) (*pb.Notice, error) {
	n, err := notices.Get(r, q.key(position))
	if err == nil && n == nil {
		err = fmt.Errorf("%w: back-channel logout %x is missing", fsm.ErrCorrupt, q.key(position))
	}
	return n, err
}

func (q queue) push(tx *fsm.Tx, n *pb.Notice) {
	notices.Put(tx, q.key(q.Tail), n)
	q.Tail++
}

func (q queue) pop(tx *fsm.Tx) {
	notices.Delete(tx, q.key(q.Head))
	q.Head++
}

// dropNotice deletes the head of the retry queue or, if that is empty, of the fresh queue. The outbox must not be empty.
func dropNotice(tx *fsm.Tx, o *pb.Outbox) {
	queueOf(o, o.Retries.Head < o.Retries.Tail).pop(tx)
	o.Dropped++
}

// enqueueNotice adds a logout notice to the outbox of every receiver that subscribes to reason.
func enqueueNotice(tx *fsm.Tx, k Key, r *row, reason Reason) error {
	all, err := outboxes.Get(tx, "")
	if err != nil || len(all.GetList()) == 0 {
		return err
	}

	n := &pb.Notice{Session: k.Append(nil), Kind: uint32(r.kind), Reason: uint32(reason), AtMs: int64(tx.Now()), SealedProfile: r.profile}
	for _, o := range all.List {
		if o.Subscription.Reasons&(1<<reason) == 0 {
			continue
		}
		queueOf(o, false).push(tx, n)
		if Backlog(o) > uint64(o.Subscription.MaxBacklog) {
			dropNotice(tx, o)
		}
	}

	outboxes.Put(tx, "", all)
	return nil
}

// subscribe opens and closes outboxes to match a list of receivers, unless the shard has seen a newer list.
func subscribe(tx *fsm.Tx, req *pb.Subscriptions) (*pb.None, error) {
	old, err := outboxes.Get(tx, "")
	if err != nil || req.Version <= old.GetVersion() {
		return &pb.None{}, err
	}

	all := &pb.Outboxes{Version: req.Version}
	for _, s := range req.List {
		o := OutboxOf(old, s.Receiver)
		if o == nil {
			o = &pb.Outbox{Fresh: &pb.NoticeQueue{}, Retries: &pb.NoticeQueue{}}
		}
		o.Subscription = s
		all.List = append(all.List, o)
	}

	for _, o := range old.GetList() {
		if OutboxOf(all, o.Subscription.Receiver) == nil {
			clearOutbox(tx, o)
		}
	}

	outboxes.Put(tx, "", all)
	return &pb.None{}, nil
}

// clearOutbox deletes one batch of a closed outbox's notices, and schedules a sweep for the rest.
func clearOutbox(tx *fsm.Tx, o *pb.Outbox) {
	for range min(Backlog(o), clearBatchSize) {
		dropNotice(tx, o)
	}

	if Backlog(o) == 0 {
		closedOutboxes.Delete(tx, outboxKey(o))
		return
	}

	closedOutboxes.Put(tx, outboxKey(o), o)
	tx.ExpireAt(append([]byte{prefixClosed}, outboxKey(o)...), tx.Now()+clearInterval)
}

func sweepClosed(tx *fsm.Tx, key []byte) error {
	o, err := closedOutboxes.Get(tx, string(key[1:]))
	if o != nil {
		clearOutbox(tx, o)
	}
	return err
}

// recordAttempts dequeues the notices whose delivery was attempted, and moves the failed ones to the retry queue. It is idempotent:
// it skips notices that are no longer at the head, so it is harmless if a former leader reports the same batch again.
func recordAttempts(tx *fsm.Tx, attempts *pb.Attempts) (*pb.None, error) {
	all, err := outboxes.Get(tx, "")
	o := OutboxOf(all, attempts.Queue.GetReceiver())
	if o == nil {
		return &pb.None{}, err
	}

	q := queueOf(o, attempts.Queue.GetRetries())
	for i, outcome := range attempts.Outcomes {
		if attempts.First+uint64(i) != q.Head || q.Head == q.Tail {
			continue
		}

		n, err := q.at(tx, q.Head)
		if err != nil {
			return nil, err
		}

		q.pop(tx)
		switch outcome {
		case pb.Attempts_FILTERED:
		case pb.Attempts_DELIVERED:
			o.Delivered++
			if Backlog(o) == 0 {
				o.LastError = ""
				o.LastErrorAtMs = 0
			}
		case pb.Attempts_FAILED:
			o.Failures++
			o.LastError, o.LastErrorAtMs = attempts.Error, int64(tx.Now())
			if tx.Now() < fsm.Time(n.AtMs)+MaxNoticeAge {
				queueOf(o, true).push(tx, n)
			} else {
				o.Dropped++
			}
		}
	}

	outboxes.Put(tx, "", all)
	return &pb.None{}, nil
}

func readOutboxes(v *fsm.View, _ *pb.None) (*pb.Outboxes, error) { return outboxes.Get(v, "") }

// nextNotices returns up to noticeBatchSize notices from the head of a queue.
func nextNotices(v *fsm.View, name *pb.QueueName) (*pb.NoticeBatch, error) {
	all, err := outboxes.Get(v, "")
	o := OutboxOf(all, name.Receiver)
	if o == nil {
		return &pb.NoticeBatch{}, err
	}

	q := queueOf(o, name.Retries)
	batch := &pb.NoticeBatch{First: q.Head}
	for i := range min(q.Tail-q.Head, noticeBatchSize) {
		n, err := q.at(v, q.Head+i)
		if err != nil {
			return nil, err
		}
		batch.Notices = append(batch.Notices, n)
	}

	return batch, nil
}
