package shard

import (
	"time"

	"github.com/holdfastdb/holdfast/fsm"
)

const (
	// A frame is bulk if it has bulkFrameBytes, and bulkCallBytes for each call. So a full frame of checks is not.
	bulkFrameBytes = 16 << 10
	bulkCallBytes  = 1 << 10
	// courtesy is how long after the last small frame bulk entries still leave room for the next one.
	courtesy = time.Second
	// maxRest limits the pause after a bulk entry. An entry that takes longer mostly waits for the network, which delays no other.
	maxRest = 20 * time.Millisecond
)

func isBulk(f *fsm.Frame, size int) bool {
	return size >= max(bulkFrameBytes, bulkCallBytes*len(f.Calls))
}

// bulkQueue holds the large frames of a proposer, which small frames of other clients overtake. While small frames arrive,
// only one bulk entry is under way, and a pause twice as long as that entry follows it. So bulk callers slow down when the
// nodes are busy, and they do so first.
type bulkQueue struct {
	waiting    []proposal
	ops, bytes int
	clients    map[[16]byte]int // number of waiting frames, by client
	underWay   int              // entries that have not ended, or whose pause has not
	lastSmall  time.Time
}

// takes reports whether a frame belongs in this queue. A small one does if it must not overtake its own client.
func (q *bulkQueue) takes(f *fsm.Frame, size int) bool {
	return isBulk(f, size) || q.clients[f.Client] > 0
}

func (q *bulkQueue) add(w proposal) error {
	if q.ops > 0 && (q.ops+len(w.frame.Calls) > maxWaitingOps || q.bytes+w.size > maxWaitingBytes) {
		return fsm.ErrOverloaded
	}

	q.waiting = append(q.waiting, w)
	q.ops += len(w.frame.Calls)
	q.bytes += w.size
	if w.frame.Client != [16]byte{} { // frames without a client have no order
		q.clients[w.frame.Client]++
	}
	return nil
}

// courteous reports whether bulk entries must leave room for small frames.
func (q *bulkQueue) courteous() bool { return time.Since(q.lastSmall) < courtesy }

// next removes the frames of the next bulk entry, if one may begin. They overtake none of the small frames that wait.
func (q *bulkQueue) next(small []proposal) []proposal {
	if len(q.waiting) == 0 || (q.underWay > 0 && q.courteous()) {
		return nil
	}

	n, _, _ := oneEntry(q.waiting)
	for n > 0 && len(small) > 0 && small[0].number < q.waiting[n-1].number {
		n--
	}

	if n == 0 {
		return nil
	}

	taken := q.waiting[:n:n]
	q.waiting = q.waiting[n:]
	q.underWay++

	for _, w := range taken {
		q.ops -= len(w.frame.Calls)
		q.bytes -= w.size
		if q.clients[w.frame.Client]--; q.clients[w.frame.Client] <= 0 {
			delete(q.clients, w.frame.Client)
		}
	}
	return taken
}

// bulkEnded is called when a bulk entry has its outcome.
func (p *proposer) bulkEnded(took time.Duration) {
	p.mu.Lock()
	rest := min(2*took, maxRest)
	if !p.bulk.courteous() {
		rest = 0
	}
	p.mu.Unlock()

	time.AfterFunc(rest, func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.bulk.underWay--
		p.wakeUp()
	})
}
