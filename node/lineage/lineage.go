// Package lineage detects a data directory that was rolled back, for example by restoring a disk snapshot. Such a node has
// forgotten votes and acknowledged entries, so a quorum that includes it could lose writes.
//
// Each directory records its progress as a History of marks. Peers remember the last Mark that they have seen, and a
// directory whose History lacks that mark is a stale copy. A plain counter would not be enough, because a stale copy keeps
// counting once it runs and would eventually catch up.
package lineage

import (
	"fmt"
	"strconv"
	"strings"
)

// Mark is a logical timestamp that identifies how far a data directory has progressed.
type Mark struct {
	// RunID is a random id of the process that used the directory. It must not contain a comma, which separates encoded marks.
	RunID string `json:"start"`
	// Count increases each time a process starts, and periodically while the directory is being written to.
	Count uint64 `json:"count"`
}

// History holds the last mark of each recent process that used a directory, oldest first.
type History []Mark

// maxStarts limits the length of a History, which is sent with every request.
const maxStarts = 16

// Last returns the newest mark, which is zero for an empty history.
func (h History) Last() Mark {
	if len(h) == 0 {
		return Mark{}
	}
	return h[len(h)-1]
}

// Advance returns a copy of the history with a new mark for the process whose RunID is start.
func (h History) Advance(start string) History {
	next := Mark{RunID: start, Count: h.Last().Count + 1}
	if h.Last().RunID == start {
		h = h[:len(h)-1]
	}
	h = h[max(len(h)-maxStarts+1, 0):]
	return append(h[:len(h):len(h)], next)
}

// Includes reports whether the directory has reached the mark m. If the history is full and m is older than all its marks,
// m is assumed to have been reached and then trimmed.
func (h History) Includes(m Mark) bool {
	for _, own := range h {
		if own.RunID == m.RunID {
			return own.Count >= m.Count
		}
	}
	return m == Mark{} || (len(h) == maxStarts && m.Count < h[0].Count)
}

// String encodes the history as comma-separated Count:RunID pairs, the format that Parse reads.
func (h History) String() string {
	marks := make([]string, len(h))
	for i, m := range h {
		marks[i] = fmt.Sprintf("%d:%s", m.Count, m.RunID)
	}
	return strings.Join(marks, ",")
}

// Parse reads the result of History.String. It returns nil for any other text.
func Parse(text string) (h History) {
	for mark := range strings.SplitSeq(text, ",") {
		number, start, _ := strings.Cut(mark, ":")
		count, err := strconv.ParseUint(number, 10, 64)
		if err != nil || start == "" || len(h) == maxStarts {
			return nil
		}
		h = append(h, Mark{RunID: start, Count: count})
	}
	return h
}
