package shard

import (
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

const (
	// A frame is bulk if it has at least bulkFrameBytes in total and bulkCallBytes per call. The second condition excludes
	// frames that are large only because they contain many small calls, such as rate limit checks.
	bulkFrameBytes = 16 << 10
	bulkCallBytes  = 1 << 10
	// bulkThrottleWindow is how long bulk entries stay throttled after the last small frame was proposed.
	bulkThrottleWindow = time.Second
	// maxBulkCooldown caps the delay after a bulk entry. An entry that takes longer spends most of its time waiting for the
	// network, and that wait does not delay other entries.
	maxBulkCooldown = 20 * time.Millisecond
)

func isBulk(f *fsm.Frame, size int) bool {
	return size >= max(bulkFrameBytes, bulkCallBytes*len(f.Calls))
}

// bulkQueue is the low-priority part of a frameQueue. It holds large frames, so that the small frames of other clients
// can be proposed first.
//
// While small frames are being proposed, bulk frames are throttled: only one log entry of bulk frames is in flight, followed by
// a cooldown of twice its duration. Bulk clients are therefore the first to slow down when the nodes are busy.
//
// frameQueue.mu guards all fields.
type bulkQueue struct {
	waiting   proposalList
	clients   map[[16]byte]int // number of waiting frames per client
	inflight  int              // entries that are in flight or in their cooldown
	lastSmall time.Time        // when a small frame was last proposed
}

// accepts reports whether f belongs in this queue. A small frame does too if its client already has frames waiting here,
// because a client's frames must stay in order.
func (q *bulkQueue) accepts(f *fsm.Frame, size int) bool {
	return isBulk(f, size) || q.clients[f.Client] > 0
}

// push appends p, or returns fsm.ErrOverloaded if the queue is full.
func (q *bulkQueue) push(p proposal) error {
	if err := q.waiting.push(p); err != nil {
		return err
	}

	if p.frame.Client != [16]byte{} { // frames without a client ID are unordered
		q.clients[p.frame.Client]++
	}
	return nil
}

func (q *bulkQueue) throttled() bool { return time.Since(q.lastSmall) < bulkThrottleWindow }

// cooldown returns the delay that follows a bulk entry of the given duration.
func (q *bulkQueue) cooldown(took time.Duration) time.Duration {
	if !q.throttled() {
		return 0
	}
	return min(2*took, maxBulkCooldown)
}

// next removes and returns the frames of the next bulk entry, or nil if none may start now. small lists the small frames that
// are waiting.
func (q *bulkQueue) next(small []proposal) []proposal {
	if q.waiting.empty() {
		return nil
	}
	if q.inflight > 0 && q.throttled() {
		return nil
	}

	// A bulk frame never overtakes a small frame that arrived earlier.
	n := q.waiting.fitInEntry()
	for n > 0 && len(small) > 0 && small[0].arrival < q.waiting.items[n-1].arrival {
		n--
	}
	if n == 0 {
		return nil
	}

	proposals, _ := q.waiting.pop(n)
	q.inflight++

	for i := range proposals {
		client := proposals[i].frame.Client
		q.clients[client]--
		if q.clients[client] <= 0 {
			delete(q.clients, client)
		}
	}
	return proposals
}
