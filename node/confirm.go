package node

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/raftnet"
	"github.com/holdfastdb/holdfast/node/shard"
)

// confirmer asks the other nodes whether they know a newer term, for the reads of all groups. It sends each node one
// request at a time. Questions that arrive during a request share the next one.
type confirmer struct {
	self string
	ask  func(ctx context.Context, nodeID string, queries []raftnet.TermQuery) ([]uint64, error)

	ctx  context.Context
	stop context.CancelFunc
	work sync.WaitGroup // busy lanes

	mu    sync.Mutex
	lanes map[string]*confirmLane // by node
}

func newConfirmer(self string, ask func(ctx context.Context, nodeID string, queries []raftnet.TermQuery) ([]uint64, error)) *confirmer {
	c := &confirmer{self: self, ask: ask, lanes: make(map[string]*confirmLane)}
	c.ctx, c.stop = context.WithCancel(context.Background())
	return c
}

// close cancels running calls and returns when all goroutines have ended.
func (c *confirmer) close() {
	c.mu.Lock()
	c.stop()
	c.mu.Unlock() // no lane starts after this
	c.work.Wait()
}

// confirmLane holds the waiting questions for one node. Reads with the same question share it, so that the next request
// to a silent node does not grow with the number of reads.
type confirmLane struct {
	busy    bool
	queries []raftnet.TermQuery
	places  map[raftnet.TermQuery]int // indexes of queries and askers
	askers  [][]chan<- termAnswer
}

func (l *confirmLane) add(q raftnet.TermQuery, answer chan<- termAnswer) {
	place, asked := l.places[q]
	if !asked {
		if l.places == nil {
			l.places = make(map[raftnet.TermQuery]int)
		}
		place = len(l.queries)
		l.places[q] = place
		l.queries, l.askers = append(l.queries, q), append(l.askers, nil)
	}

	l.askers[place] = append(l.askers[place], answer)
}

// next removes and returns all waiting questions.
func (l *confirmLane) next() (queries []raftnet.TermQuery, askers [][]chan<- termAnswer) {
	queries = l.queries
	askers = l.askers
	l.queries = nil
	l.places = nil
	l.askers = nil
	return queries, askers
}

type termAnswer struct {
	term uint64
	err  error
}

// confirmTimeout limits the wait for one answer.
const confirmTimeout = 2 * time.Second

// confirm returns nil if a majority of the voters, including this replica, know no newer term. It only accepts answers
// to questions that were sent after it was called.
func (c *confirmer) confirm(ctx context.Context, check shard.TermCheck) error {
	answers := make(chan termAnswer, len(check.Voters))
	asked := 0
	needed := len(check.Voters)/2 + 1
	for _, voter := range check.Voters {
		if voter == check.Self {
			needed--
			continue
		}
		asked++
		c.enqueue(nodeOf(voter), raftnet.TermQuery{Group: check.Group, Replica: voter}, answers)
	}

	var failure error
	for needed > 0 {
		if asked < needed {
			return fmt.Errorf("no majority confirms term %d of group %d: %w", check.Term, check.Group, failure)
		}

		select {
		case a := <-answers:
			asked--
			switch {
			case a.err != nil:
				failure = a.err
			case a.term == check.Term:
				needed--
			default:
				failure = fmt.Errorf("a replica is in term %d", a.term)
			}
		case <-ctx.Done():
			return fmt.Errorf("confirm term %d of group %d: %w", check.Term, check.Group, ctx.Err())
		}
	}

	return nil
}

func (c *confirmer) enqueue(node string, q raftnet.TermQuery, answer chan<- termAnswer) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.ctx.Err() != nil {
		answer <- termAnswer{err: fsm.ErrClosed} // the channel has room for every voter's answer
		return
	}

	l := c.lanes[node]
	if l == nil {
		l = &confirmLane{}
		c.lanes[node] = l
	}

	l.add(q, answer)
	if !l.busy {
		l.busy = true
		c.work.Go(func() { c.run(node, l) }) // ends when no question waits; each call has a deadline
	}
}

func (c *confirmer) run(node string, l *confirmLane) {
	for {
		c.mu.Lock()
		queries, askers := l.next()
		l.busy = len(queries) > 0
		c.mu.Unlock()

		if len(queries) == 0 {
			return
		}

		ctx, cancel := context.WithTimeout(c.ctx, confirmTimeout)
		terms, err := c.ask(ctx, node, queries)
		cancel()

		for i := range queries {
			a := termAnswer{err: err}
			if err == nil {
				a.term = terms[i]
			}
			for _, asker := range askers[i] {
				asker <- a
			}
		}
	}
}
