package check

import (
	"bytes"
	"fmt"
	"slices"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
)

// Agreement checks that the replicas of a shard have the same committed entry at each index.
func Agreement(shard uint32, replicas map[string][]Entry) []Violation {
	_, violations := Merge(shard, replicas)
	return violations
}

// Merge combines the logs of a shard's replicas into one and reports where they differ. A replica's log may be missing a
// prefix or a suffix.
func Merge(shard uint32, replicas map[string][]Entry) (log []Entry, violations []Violation) {
	type replicaEntry struct {
		Entry
		by string
	}

	first := make(map[uint64]replicaEntry)
	for _, name := range sortedNames(replicas) {
		prevIndex := uint64(0)
		for _, e := range replicas[name] {
			if prevIndex != 0 && e.Index != prevIndex+1 {
				violations = append(violations, Violation{Kind: KindLog, Detail: fmt.Sprintf("shard %d: entry %d comes after entry %d on %s", shard, e.Index, prevIndex, name)})
			}

			prevIndex = e.Index
			other, seen := first[e.Index]
			if !seen {
				first[e.Index] = replicaEntry{e, name}
				log = append(log, e)
				continue
			}

			if other.Term != e.Term || other.Type != e.Type || !bytes.Equal(other.Data, e.Data) {
				violations = append(violations, Violation{Kind: KindAgreement, Detail: fmt.Sprintf(
					"shard %d: entry %d is of term %d, %d bytes, type %d on %s and of term %d, %d bytes, type %d on %s",
					shard, e.Index, other.Term, len(other.Data), other.Type, other.by, e.Term, len(e.Data), e.Type, name)})
			}
		}
	}

	slices.SortFunc(log, func(a, b Entry) int { return int(a.Index) - int(b.Index) })
	return log, violations
}

// SetCommitTimes sets each entry's commit time from its timestamp, relative to begin, the start of the history. The result is
// only correct if the clocks of all leaders agree with the history's clock.
func SetCommitTimes(log []Entry, begin time.Time) []Entry {
	log = slices.Clone(log)
	for i := range log {
		if log[i].Type != raft.LogCommand || len(log[i].Data) == 0 {
			continue
		}
		if e, err := fsm.DecodeEntry(log[i].Data); err == nil { // Replay reports unreadable entries
			log[i].CommittedBy = time.UnixMilli(int64(e.Time)).Sub(begin)
		}
	}
	return log
}

func sortedNames[V any](m map[string]V) []string {
	names := make([]string, 0, len(m))
	for name := range m {
		names = append(names, name)
	}
	slices.Sort(names)
	return names
}

// Change is a change that one follower of a change feed, such as a Follower, received.
type Change struct {
	Revision uint64
	// Value describes the change. It is comparable with ==.
	Value any
	// FullSnapshot is set if the follower read a full snapshot as of Revision instead of a single change. The snapshot
	// includes all earlier changes.
	FullSnapshot bool
}

// Watches checks the changes that the followers of a feed received. Every follower must receive the same changes, exactly
// once and in order.
func Watches(followers map[string][]Change) (violations []Violation) {
	add := func(format string, args ...any) {
		violations = append(violations, Violation{Kind: KindWatch, Detail: fmt.Sprintf(format, args...)})
	}

	values := make(map[uint64]any)
	for _, name := range sortedNames(followers) {
		var at uint64
		begun := false
		for _, c := range followers[name] {
			switch {
			case c.FullSnapshot && c.Revision < at:
				add("%s goes back from revision %d to %d", name, at, c.Revision)
			case !c.FullSnapshot && begun && c.Revision <= at:
				add("%s gets revision %d after %d", name, c.Revision, at)
			case !c.FullSnapshot && begun && c.Revision != at+1:
				add("%s misses the revisions between %d and %d", name, at, c.Revision)
			}

			at = max(at, c.Revision)
			begun = true
			if c.FullSnapshot {
				continue
			}

			if value, seen := values[c.Revision]; !seen {
				values[c.Revision] = c.Value
			} else if value != c.Value {
				add("revision %d is %v for %s and %v for another", c.Revision, c.Value, name, value)
			}
		}
	}

	return violations
}

// Sum checks the final value of a counter: it must include every acknowledged operation exactly once, and each operation with
// an unknown outcome at most once.
func Sum(what string, counted, definite, unknown uint64) []Violation {
	var detail string
	switch {
	case counted < definite:
		detail = fmt.Sprintf("%s: %d acknowledged operations are lost: %d counted, %d acknowledged", what, definite-counted, counted, definite)
	case counted > definite+unknown:
		detail = fmt.Sprintf("%s: %d operations are counted twice: %d counted, %d acknowledged, %d unknown", what, counted-definite-unknown, counted, definite, unknown)
	default:
		return nil
	}
	return []Violation{{Kind: KindSum, Detail: detail}}
}
