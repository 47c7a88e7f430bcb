package disk

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"sync"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// promises records what the Raft logs on a disk have reported as durable. All of it must be readable after a restart, no matter how
// the previous process exited. A write may be visible once it has started, and must be visible once it has completed.
type promises struct {
	mu     sync.Mutex
	groups map[uint32]promise
	lost   []error
}

// vote is a term and the candidate that got the vote in it. Both must be durable, or neither.
type vote struct {
	term      uint64
	candidate string
}

// promise is the state that one group's log has reported as durable.
type promise struct {
	term, last      uint64 // current term and last log index
	vote            vote
	pendingVoteTerm uint64 // term of a vote whose candidate is not written yet
	pendingVotes    []vote // votes that are being written
}

func newPromises() *promises { return &promises{groups: make(map[uint32]promise)} }

// copy returns the promises that must hold if the process crashes now. It calls freeze with the lock held, so that the
// caller can clone the file system before another promise is made.
func (p *promises) copy(freeze func()) *promises {
	p.mu.Lock()
	defer p.mu.Unlock()
	freeze()
	return &promises{groups: maps.Clone(p.groups), lost: slices.Clone(p.lost)}
}

func (p *promises) change(group uint32, f func(*promise)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	one := p.groups[group]
	f(&one)
	p.groups[group] = one
}

const keyTerm = "CurrentTerm"

// check compares a reopened log with the state that it had reported as durable, and records any loss.
func (p *promises) check(group uint32, l raftlog.Log) error {
	term, err1 := l.GetUint64([]byte(keyTerm))
	votedTerm, err2 := l.GetUint64([]byte(raftlog.KeyVoteTerm))

	candidate, err3 := l.Get([]byte(raftlog.KeyVoteCandidate))
	if errors.Is(err3, raftlog.ErrKeyNotFound) {
		err3 = nil
	}

	last, err4 := l.LastIndex()
	if err := errors.Join(err1, err2, err3, err4); err != nil {
		return err
	}

	storedVote := vote{votedTerm, string(candidate)}
	p.change(group, func(one *promise) {
		if term < one.term {
			p.lost = append(p.lost, fmt.Errorf("group %d: term %d was stored, but after a restart it is %d", group, one.term, term))
		}
		if storedVote != one.vote && !slices.Contains(one.pendingVotes, storedVote) {
			p.lost = append(p.lost, fmt.Errorf("group %d: the vote %v was stored, but after a restart it is %v", group, one.vote, storedVote))
		}
		if last < one.last {
			p.lost = append(p.lost, fmt.Errorf("group %d: entries up to %d were stored, but after a restart the log ends at %d", group, one.last, last))
		}

		*one = promise{term: term, last: last, vote: storedVote}
	})

	return nil
}

// CheckDurable checks that an entry is durable on this disk before the replica applies it. The quorum that committed the entry may
// include this replica's copy.
func (d *Disk) CheckDurable(group uint32, index uint64) {
	d.promises.change(group, func(one *promise) {
		if one.last < index {
			d.promises.lost = append(d.promises.lost, fmt.Errorf("group %d: entry %d is applied, but only those up to %d are on disk", group, index, one.last))
		}
	})
}

// DurabilityViolations returns an error for each loss of data that had been reported as durable, and for each log entry that was
// applied before it was durable.
func (d *Disk) DurabilityViolations() []error {
	d.promises.mu.Lock()
	defer d.promises.mu.Unlock()
	return slices.Clone(d.promises.lost)
}

// WriteKind distinguishes writes of Raft log entries from writes of votes.
type WriteKind int

// Writes at which the power can be cut.
const (
	Entries WriteKind = iota
	Votes             // a vote takes two writes, the term and the candidate
)

// CutAt counts writes of the given kind from now on, and calls cut once, right after the nth is reported as stored. cut is expected
// to cut the power. A nil cut cancels the trigger.
func (d *Disk) CutAt(what WriteKind, n int, cut func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.cutKind = what
	d.writesUntilCut = n
	d.cut = cut
}

// countWrite counts a completed write and triggers the power cut requested by CutAt when the count reaches zero.
func (d *Disk) countWrite(what WriteKind) {
	d.mu.Lock()
	cut := d.cut
	if what != d.cutKind {
		cut = nil
	}

	if cut != nil {
		if d.writesUntilCut--; d.writesUntilCut > 0 {
			cut = nil
		} else {
			d.cut = nil
		}
	}

	d.mu.Unlock()

	if cut != nil {
		cut()
	}
}
