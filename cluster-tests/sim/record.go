package sim

import (
	"bytes"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/cluster-tests/check"
)

// appliedLog collects the entries that replicas apply and checks Raft's state machine safety: at each index, every replica must
// apply the same entry as the first replica to reach that index. Mismatches are collected in conflicts.
type appliedLog struct {
	mu           sync.Mutex
	groups       map[uint32]map[uint64]*raft.Log
	firstApplied map[*raft.Log]time.Time // when each entry was first applied by any replica
	lastApplied  map[replica]uint64      // the highest index that each replica has applied
	maxGroup     uint32                  // highest group ID seen
	observers    []observer
	installs     int // snapshot installs, inferred from skipped entries
	conflicts    []error
}

// observer is called for each entry when the first replica applies it. It is unregistered once it returns true.
type observer func(group uint32, e *raft.Log) (done bool)

func (r *appliedLog) observe(o observer) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.observers = append(r.observers, o)
}

type replica struct {
	server string
	group  uint32
}

func newAppliedLog() *appliedLog {
	return &appliedLog{groups: make(map[uint32]map[uint64]*raft.Log), firstApplied: make(map[*raft.Log]time.Time), lastApplied: make(map[replica]uint64)}
}

// minSnapshotGap is the smallest number of skipped entries that indicates a snapshot install. Smaller gaps occur without a
// snapshot, because the entries that Raft itself writes at the start of a term are never applied.
const minSnapshotGap = 8

// committed records the entries that a process is about to apply to its replica of group.
func (r *appliedLog) committed(proc *processRun, group uint32, entries []*raft.Log) {
	r.mu.Lock()
	defer r.mu.Unlock()

	known := r.groups[group]
	if known == nil {
		known = make(map[uint64]*raft.Log)
		r.groups[group], r.maxGroup = known, max(r.maxGroup, group)
	}

	for _, e := range entries {
		key := replica{proc.s.name, group}
		if last := r.lastApplied[key]; last > 0 && e.Index > last+minSnapshotGap {
			r.installs++
		}

		r.lastApplied[key] = max(r.lastApplied[key], e.Index)
		first := known[e.Index]
		switch {
		case first == nil:
			kept := *e
			kept.Data = bytes.Clone(e.Data)
			known[e.Index] = &kept
			r.firstApplied[&kept] = time.Now()
			r.observers = slices.DeleteFunc(r.observers, func(o observer) bool { return o(group, e) })
		case first.Term != e.Term || first.Type != e.Type || !bytes.Equal(first.Data, e.Data):
			r.conflicts = append(r.conflicts, fmt.Errorf("group %d: %s applies an entry at %d of term %d, but another replica applied a different one, of term %d",
				group, proc.s.name, e.Index, e.Term, first.Term))
		}
	}
}

// entries returns the entries of a group in order. Indexes that no replica applied are filled with no-op entries: they
// belong to Raft's internal entries, or to the parent shard's log before a split.
func (r *appliedLog) entries(group uint32) []*raft.Log {
	r.mu.Lock()
	defer r.mu.Unlock()

	known := r.groups[group]
	var last uint64
	for index := range known {
		last = max(last, index)
	}

	list := make([]*raft.Log, last)
	for i := range list {
		e := known[uint64(i+1)]
		if e == nil {
			e = &raft.Log{Index: uint64(i + 1), Type: raft.LogNoop}
		}
		list[i] = e
	}
	return list
}

// log returns the log of a group in the form that package check uses. Commit times are relative to begin.
func (r *appliedLog) log(group uint32, begin time.Time) (log []check.Entry) {
	entries := r.entries(group)
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, e := range entries {
		one := check.Entry{Index: e.Index, Term: e.Term, Type: e.Type, Data: e.Data}
		if first, ok := r.firstApplied[e]; ok {
			one.CommittedBy = first.Sub(begin)
		}
		log = append(log, one)
	}
	return log
}

// terms returns the number of terms with a committed entry, summed over all groups.
func (r *appliedLog) terms() (count int) {
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, known := range r.groups {
		terms := make(map[uint64]bool)
		for _, e := range known {
			terms[e.Term] = true
		}
		count += len(terms)
	}
	return count
}
