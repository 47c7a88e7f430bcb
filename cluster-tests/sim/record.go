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

// record collects the entries that replicas apply. At each position, all must apply the same entry as the first
// replica. Differences are reported at once.
type record struct {
	mu        sync.Mutex
	groups    map[uint32]map[uint64]*raft.Log
	first     map[*raft.Log]time.Time // when the first replica applied it
	last      map[replica]uint64      // the newest entry that a replica has applied
	highest   uint32                  // of the groups
	observers []observer
	installs  int
	conflicts []error
}

// observer is called for each entry when the first replica applies it, until it is done.
type observer func(group uint32, e *raft.Log) (done bool)

func (r *record) observe(o observer) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.observers = append(r.observers, o)
}

type replica struct {
	server string
	group  uint32
}

func newRecord() *record {
	return &record{groups: make(map[uint32]map[uint64]*raft.Log), first: make(map[*raft.Log]time.Time), last: make(map[replica]uint64)}
}

// gap is the smallest number of skipped entries that indicates a snapshot install. A replica may skip fewer entries
// without one: those that Raft itself writes at the start of a term.
const gap = 8

func (r *record) committed(l *processRun, group uint32, entries []*raft.Log) {
	r.mu.Lock()
	defer r.mu.Unlock()

	known := r.groups[group]
	if known == nil {
		known = make(map[uint64]*raft.Log)
		r.groups[group], r.highest = known, max(r.highest, group)
	}

	for _, e := range entries {
		who := replica{l.s.name, group}
		if last := r.last[who]; last > 0 && e.Index > last+gap {
			r.installs++
		}

		r.last[who] = max(r.last[who], e.Index)
		first := known[e.Index]
		switch {
		case first == nil:
			kept := *e
			kept.Data = bytes.Clone(e.Data)
			known[e.Index] = &kept
			r.first[&kept] = time.Now()
			r.observers = slices.DeleteFunc(r.observers, func(o observer) bool { return o(group, e) })
		case first.Term != e.Term || first.Type != e.Type || !bytes.Equal(first.Data, e.Data):
			r.conflicts = append(r.conflicts, fmt.Errorf("group %d: %s applies an entry at %d of term %d, but another replica applied a different one, of term %d",
				group, l.s.name, e.Index, e.Term, first.Term))
		}
	}
}

// entries returns the entries of a group in order, without gaps. Missing ones are entries of Raft itself, which
// replicas do not apply, or entries of the parent.
func (r *record) entries(group uint32) []*raft.Log {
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

// log returns the log of a group for the checks. Times are on the clock of the history that began at begin.
func (r *record) log(group uint32, begin time.Time) (log []check.Entry) {
	entries := r.entries(group)
	r.mu.Lock()
	defer r.mu.Unlock()

	for _, e := range entries {
		one := check.Entry{Index: e.Index, Term: e.Term, Type: e.Type, Data: e.Data}
		if first, ok := r.first[e]; ok {
			one.Told = first.Sub(begin)
		}
		log = append(log, one)
	}
	return log
}

// terms returns in how many terms something was committed, over all groups.
func (r *record) terms() (count int) {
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
