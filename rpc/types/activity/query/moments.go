package query

import (
	"cmp"
	"iter"
	"slices"
)

// sessionGapMillis is the longest pause within a session, in milliseconds.
const sessionGapMillis = 30 * 60 * 1000

// eventRecord is the compact form in which an analysis keeps an event. Each analysis defines the meaning of first and second.
type eventRecord struct {
	time int64
	// owner is the interned id of a device or of a person.
	owner         int32
	first, second int32
}

// none marks a field of an eventRecord that does not apply.
const none = -1

// recordList is a list of fixed-size blocks. Growing a single slice would temporarily double the memory use.
type recordList struct {
	blocks [][]eventRecord
	count  int
}

const recordsPerBlock = 4096

func (m *recordList) add(one eventRecord) {
	if m.count%recordsPerBlock == 0 {
		m.blocks = append(m.blocks, make([]eventRecord, 0, recordsPerBlock))
	}
	last := &m.blocks[len(m.blocks)-1]
	*last = append(*last, one)
	m.count++
}

// size returns the list's memory usage in bytes, including the sorted copy that byOwner makes.
func (m *recordList) size() int {
	const bytesPerRecord = 24
	return 2 * bytesPerRecord * m.count
}

// byOwner drains the list and yields each owner's records in time order. All owners must be less than n.
func (m *recordList) byOwner(n int) iter.Seq[[]eventRecord] {
	// Use a counting sort, because a comparison sort over millions of events would dominate the query's run time.
	next := make([]int32, n+1)
	for _, block := range m.blocks {
		for i := range block {
			next[block[i].owner+1]++
		}
	}

	for owner := range n {
		next[owner+1] += next[owner]
	}

	sorted := make([]eventRecord, m.count)
	for _, block := range m.blocks {
		for _, one := range block {
			sorted[next[one.owner]] = one
			next[one.owner]++
		}
	}

	*m = recordList{}
	return func(yield func([]eventRecord) bool) {
		start := int32(0)
		for _, end := range next[:n] {
			ownerRecords := sorted[start:end]
			start = end
			slices.SortFunc(ownerRecords, func(a, b eventRecord) int { return cmp.Compare(a.time, b.time) })
			if len(ownerRecords) > 0 && !yield(ownerRecords) {
				return
			}
		}
	}
}

// splitAtGaps splits sorted records at every gap longer than pause. With a pause of 0, it groups records by timestamp.
func splitAtGaps(sorted []eventRecord, pause int64) iter.Seq[[]eventRecord] {
	return func(yield func([]eventRecord) bool) {
		start := 0
		for end := 1; end <= len(sorted); end++ {
			if end < len(sorted) && sorted[end].time-sorted[end-1].time <= pause {
				continue
			}
			if !yield(sorted[start:end]) {
				return
			}
			start = end
		}
	}
}

// pairs is a list of (result row, person) pairs, for counting the distinct people in each row. It may contain duplicates.
type pairs []uint64

func (p *pairs) add(row, person int32) { *p = append(*p, uint64(row)<<32|uint64(person)) }

// size estimates the memory usage in bytes, including the slice's spare capacity.
func (p pairs) size() int { return 2 * 8 * len(p) }

// count returns the number of different people in each of n rows.
func (p pairs) count(n int) []uint32 {
	counts := make([]uint32, n)
	slices.Sort(p)
	for _, pair := range slices.Compact(p) {
		counts[pair>>32]++
	}
	return counts
}
