package redis

import (
	"errors"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/sizes"
)

const (
	// maxTransactionSize limits both the commands and the keys of a transaction.
	maxTransactionSize = 1000
	// actionOverhead bounds what an action adds to the encoding of its transaction besides its own bytes.
	actionOverhead = 4

	discardedBecause = "EXECABORT Transaction discarded because of: "
)

var errTransactionTooLarge = errorf("ERR a transaction is limited to %d commands, %[1]d keys and %d bytes", maxTransactionSize, sizes.MaxRequest)

// transaction holds the commands between MULTI and EXEC.
type transaction struct {
	plans   []plan
	actions []*pb.Action // of all plans
	bytes   int          // the encoded size of actions
	memory  int          // bytes reserved for the requests
	// database is the one that was selected before MULTI. SELECT applies to the later commands at once, and is undone unless EXEC succeeds.
	database int
	// isDoomed is set once a command has been rejected.
	isDoomed bool
}

func planMulti(c *conn, _ [][]byte) (plan, error) {
	c.transaction = &transaction{database: c.database}
	return plan{reply: replyOK}, nil
}

// queue adds a command to the open transaction.
func (c *conn) queue(p plan, memory int) {
	t := c.transaction
	for _, a := range p.actions {
		t.bytes += a.SizeVT() + actionOverhead
	}

	tooMany := max(len(t.plans)+1, len(t.actions)+len(p.actions)) > maxTransactionSize
	if tooMany || t.bytes > sizes.MaxRequest || t.memory+memory > maxRequestMemory {
		c.enqueue(c.reject(nil, errTransactionTooLarge), memory)
		return
	}

	t.plans = append(t.plans, p)
	t.actions = append(t.actions, p.actions...)
	t.memory += memory
	c.enqueue(plan{reply: func(w *writer, _ results) { w.status("QUEUED") }}, 0)
}

// reject returns the plan for a command that was not accepted, and makes sure that the open transaction is never executed. cmd may be nil.
func (c *conn) reject(cmd *command, err error) plan {
	if cmd != nil && cmd.name == "exec" {
		c.discard()
		return failure(discarded(err))
	}

	if c.transaction != nil {
		c.transaction.isDoomed = true
	}
	return failure(err)
}

func discarded(reason error) error {
	return replyError(discardedBecause + strings.TrimPrefix(errorText(reason), "ERR "))
}

// discard ends the open transaction, if there is one, without any effect.
func (c *conn) discard() {
	if t := c.transaction; t != nil {
		c.transaction = nil
		c.database = t.database
		c.memory.release(t.memory)
	}
}

func planDiscard(c *conn, _ [][]byte) (plan, error) {
	if c.transaction == nil {
		return plan{}, replyError("ERR DISCARD without MULTI")
	}

	c.discard()
	return plan{reply: replyOK}, nil
}

func planExec(c *conn, _ [][]byte) (plan, error) {
	t := c.transaction
	if t == nil {
		return plan{}, replyError("ERR EXEC without MULTI")
	}
	if t.isDoomed {
		c.discard()
		return plan{}, replyError("EXECABORT Transaction discarded because of previous errors.")
	}

	// Comparing routing keys, not slots, keeps a transaction from working only by the luck of a hash collision.
	if slices.ContainsFunc(t.actions, func(a *pb.Action) bool { return pb.RoutingKeyOf(a.Key) != pb.RoutingKeyOf(t.actions[0].Key) }) {
		c.discard()
		return plan{}, replyError("CROSSSLOT Keys in request don't hash to the same slot")
	}

	c.transaction = nil
	c.batchMemory += t.memory
	selects := c.database != t.database

	reply := func(w *writer, all results) {
		w.array(len(t.plans))
		for _, p := range t.plans {
			p.reply(w, results{outcomes: all.outcomes[:len(p.actions)], now: all.now})
			all.outcomes = all.outcomes[len(p.actions):]
		}
		c.memory.release(t.memory)
	}

	onError := func(w *writer, err error) {
		if !errors.Is(err, fsm.ErrOutcomeUnknown) && !errors.Is(err, errReplyDropped) {
			err = discarded(err)
			if selects {
				c.database = t.database
			}
		}
		w.fail(errorText(err))
		c.memory.release(t.memory)
	}

	return plan{actions: t.actions, reply: reply, onError: onError, isAtomic: true, isBarrier: selects}, nil
}
