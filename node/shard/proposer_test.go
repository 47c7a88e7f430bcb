package shard

import (
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestStatsCountEntriesFramesAndCommands(t *testing.T) {
	var stats proposalStats
	var appended int
	p := proposer{
		stats: &stats,
		meter: &meter{registry: &fsm.Registry{}},
		appendFrames: func(frames []fsm.Frame, _ int) entryFuture {
			appended += len(frames)
			return entryFuture{}
		},
	}
	withCalls := func(n int) proposal { return proposal{frame: &fsm.Frame{Calls: make([]fsm.Call, n)}} }

	p.propose([]proposal{withCalls(1), withCalls(4)}, false)
	p.propose([]proposal{withCalls(2)}, true)

	if entries, frames, commands := stats.totals(); entries != 2 || frames != 3 || commands != 7 {
		t.Errorf("counted %d entries, %d frames and %d commands, want 2, 3 and 7", entries, frames, commands)
	}
	if appended != 3 {
		t.Errorf("%d frames were passed to Raft, want 3", appended)
	}
}
