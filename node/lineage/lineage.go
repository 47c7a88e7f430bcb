// Package lineage detects a data directory that was put back to an earlier state, for example from a snapshot of its disk.
// Its node has forgotten votes and acknowledged entries, so it could make a majority lose writes.
//
// A directory counts its progress. Other nodes remember the last Mark that they have seen, and a directory whose History
// lacks that mark is an older copy. A counter alone would not do, because an older copy counts on when it runs.
package lineage

import (
	"fmt"
	"strconv"
	"strings"
)

// Mark is a point in the life of a data directory.
type Mark struct {
	// Start is a random id of the process that used the directory. It has no comma.
	Start string `json:"start"`
	// Count grows with each start, and now and then while the directory changes.
	Count uint64 `json:"count"`
}

// History has the last mark of each of a directory's recent starts, oldest first.
type History []Mark

// maxStarts limits a History, which is sent with every request.
const maxStarts = 16

// Last returns the newest mark, which is zero for an empty history.
func (h History) Last() Mark {
	if len(h) == 0 {
		return Mark{}
	}
	return h[len(h)-1]
}

// Advance returns a copy of the history with the next mark of a start.
func (h History) Advance(start string) History {
	next := Mark{Start: start, Count: h.Last().Count + 1}
	if h.Last().Start == start {
		h = h[:len(h)-1]
	}
	h = h[max(len(h)-maxStarts+1, 0):]
	return append(h[:len(h):len(h)], next)
}

// Includes reports whether the directory has passed a mark. A mark from before the recent starts counts as passed.
func (h History) Includes(m Mark) bool {
	for _, own := range h {
		if own.Start == m.Start {
			return own.Count >= m.Count
		}
	}
	return m == Mark{} || (len(h) == maxStarts && m.Count < h[0].Count)
}

// String returns the text that Parse reads.
func (h History) String() string {
	marks := make([]string, len(h))
	for i, m := range h {
		marks[i] = fmt.Sprintf("%d:%s", m.Count, m.Start)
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
		h = append(h, Mark{Start: start, Count: count})
	}
	return h
}
