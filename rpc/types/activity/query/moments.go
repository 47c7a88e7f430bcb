package query

import (
	"cmp"
	"iter"
	"slices"
)

// sessionPause is the longest pause within a session, in milliseconds.
const sessionPause = 30 * 60 * 1000

// moment is the compact form in which an analysis keeps an event. Each analysis defines what the numbers mean.
type moment struct {
	time int64
	// owner is the number of a device or of a person.
	owner         int32
	first, second int32
}

// none marks a field of a moment that does not apply.
const none = -1

// moments is a list that grows without copying, which would double its memory for a while.
type moments struct {
	blocks [][]moment
	count  int
}

const momentsPerBlock = 4096

func (m *moments) add(one moment) {
	if m.count%momentsPerBlock == 0 {
		m.blocks = append(m.blocks, make([]moment, 0, momentsPerBlock))
	}
	last := &m.blocks[len(m.blocks)-1]
	*last = append(*last, one)
	m.count++
}

// size includes the sorted copy that byOwner makes.
func (m *moments) size() int {
	const bytesPerMoment = 24
	return 2 * bytesPerMoment * m.count
}

// byOwner drains the list and yields each owner's moments in time order. All owners must be less than n.
func (m *moments) byOwner(n int) iter.Seq[[]moment] {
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

	sorted := make([]moment, m.count)
	for _, block := range m.blocks {
		for _, one := range block {
			sorted[next[one.owner]] = one
			next[one.owner]++
		}
	}

	*m = moments{}
	return func(yield func([]moment) bool) {
		start := int32(0)
		for _, end := range next[:n] {
			own := sorted[start:end]
			start = end
			slices.SortFunc(own, func(a, b moment) int { return cmp.Compare(a.time, b.time) })
			if len(own) > 0 && !yield(own) {
				return
			}
		}
	}
}

// runs splits sorted moments at every gap longer than pause. With a pause of 0, it yields the moments of each instant.
func runs(sorted []moment, pause int64) iter.Seq[[]moment] {
	return func(yield func([]moment) bool) {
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

// pairs is a list of (person, row number) pairs. It may contain duplicates.
type pairs []uint64

func (p *pairs) add(row, person int32) { *p = append(*p, uint64(row)<<32|uint64(person)) }

// size includes spare capacity.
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
