package node

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/node/raftnet"
	"github.com/holdfastdb/holdfast/node/shard"
)

// confirmer checks with the other voters that a leader's term is still current, for the linearizable reads of all groups. It keeps at
// most one request in flight per peer; term queries that arrive in the meantime are batched into the next request.
type confirmer struct {
	ask func(ctx context.Context, nodeID string, queries []raftnet.TermQuery) ([]uint64, error)

	ctx  context.Context
	stop context.CancelFunc
	work sync.WaitGroup // one goroutine per busy batcher

	mu       sync.Mutex              // guards batchers and their contents
	batchers map[string]*termBatcher // by node
}

func newConfirmer(ask func(ctx context.Context, nodeID string, queries []raftnet.TermQuery) ([]uint64, error)) *confirmer {
	c := &confirmer{ask: ask, batchers: make(map[string]*termBatcher)}
	c.ctx, c.stop = context.WithCancel(context.Background())
	return c
}

// close cancels running calls and returns when all goroutines have ended.
func (c *confirmer) close() {
	c.mu.Lock()
	c.stop()
	c.mu.Unlock() // no goroutine starts after this
	c.work.Wait()
}

// termBatcher holds the term queries that wait for one peer. Identical queries are merged, so that the next request to an unresponsive
// peer does not grow with the number of reads.
type termBatcher struct {
	busy      bool
	queries   []raftnet.TermQuery
	positions map[raftnet.TermQuery]int // position in queries and waiters
	waiters   [][]chan<- termResult
}

func (l *termBatcher) add(q raftnet.TermQuery, result chan<- termResult) {
	i, queued := l.positions[q]
	if !queued {
		if l.positions == nil {
			l.positions = make(map[raftnet.TermQuery]int)
		}
		i = len(l.queries)
		l.positions[q] = i
		l.queries = append(l.queries, q)
		l.waiters = append(l.waiters, nil)
	}

	l.waiters[i] = append(l.waiters[i], result)
}

// next removes and returns all waiting queries.
func (l *termBatcher) next() (queries []raftnet.TermQuery, waiters [][]chan<- termResult) {
	queries = l.queries
	waiters = l.waiters
	l.queries = nil
	l.positions = nil
	l.waiters = nil
	return queries, waiters
}

type termResult struct {
	term uint64
	err  error
}

// confirmTimeout limits one request to a peer.
const confirmTimeout = 2 * time.Second

// confirm returns nil if a majority of the voters, including this replica, are in term check.Term. It counts only responses to queries
// that were sent after it was called; an earlier response could predate a new leader's election.
func (c *confirmer) confirm(ctx context.Context, check shard.TermCheck) error {
	results := make(chan termResult, len(check.Voters))
	pending := 0
	needed := len(check.Voters)/2 + 1
	for _, voter := range check.Voters {
		if voter == check.Self {
			needed--
			continue
		}
		pending++
		c.enqueue(catalog.NodeOf(voter), raftnet.TermQuery{Group: check.Group, Replica: voter}, results)
	}

	var failure error
	for needed > 0 {
		if pending < needed {
			return fmt.Errorf("no majority confirms term %d of group %d: %w", check.Term, check.Group, failure)
		}

		select {
		case a := <-results:
			pending--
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

func (c *confirmer) enqueue(node string, q raftnet.TermQuery, result chan<- termResult) {
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.ctx.Err() != nil {
		result <- termResult{err: fsm.ErrClosed} // the channel has capacity for every voter's result
		return
	}

	l := c.batchers[node]
	if l == nil {
		l = &termBatcher{}
		c.batchers[node] = l
	}

	l.add(q, result)
	if !l.busy {
		l.busy = true
		c.work.Go(func() { c.run(node, l) }) // ends when no query waits; each call has a deadline
	}
}

// run sends batches to one peer until no query is waiting.
func (c *confirmer) run(node string, l *termBatcher) {
	for {
		c.mu.Lock()
		queries, waiters := l.next()
		l.busy = len(queries) > 0
		c.mu.Unlock()

		if len(queries) == 0 {
			return
		}

		ctx, cancel := context.WithTimeout(c.ctx, confirmTimeout)
		terms, err := c.ask(ctx, node, queries)
		cancel()

		for i := range queries {
			result := termResult{err: err}
			if err == nil {
				result.term = terms[i]
			}
			for _, waiter := range waiters[i] {
				waiter <- result
			}
		}
	}
}
