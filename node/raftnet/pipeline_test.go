package raftnet

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

// durableUpTo is a leader's log that is on disk up to an index.
type durableUpTo struct {
	Durability
	index uint64
}

func (d *durableUpTo) Durable() uint64 { return d.index }

func TestOnlyRedundantAppendsAreDeferred(t *testing.T) {
	const tick, late = time.Second / ticksPerHeartbeat, 70 * time.Millisecond
	type appends = []*raft.AppendEntriesRequest
	commit := func(index uint64, entries ...*raft.Log) *raft.AppendEntriesRequest {
		return &raft.AppendEntriesRequest{RPCHeader: header, Term: 9, PrevLogEntry: 40, PrevLogTerm: 9, LeaderCommitIndex: index, Entries: entries}
	}

	entry := &raft.Log{Index: 41, Term: 9}
	for _, c := range []struct {
		name    string
		durable uint64 // the leader's durable index during the first append, whose commit index is 39
		then    appends
		wait    time.Duration
	}{
		{"the same commit index", 40, appends{commit(39)}, tick - late},
		{"a new commit index", 40, appends{commit(40)}, 0},
		{"a commit index that the leader's disk has held back", 38, appends{commit(39)}, 0},
		{"an entry", 40, appends{commit(39, entry)}, 0},
		{"an entry after a repetition", 40, appends{commit(39), commit(39, entry)}, 0},
		{"two repetitions", 40, appends{commit(39), commit(39)}, 0},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				log := &durableUpTo{index: c.durable}
				p := acceptingPipeline(t, log)
				roundTrip(t, p, commit(39))
				log.index = 40

				time.Sleep(sleep.UntilTick(tick) + late)
				if took := roundTrip(t, p, c.then...); took != c.wait {
					t.Errorf("got a response after %v, want %v", took, c.wait)
				}
			})
		})
	}
}

// acceptAppends responds to every request with success in term 9, until the test ends.
func acceptAppends(t *testing.T, to *GroupTransport) {
	for {
		select {
		case rpc := <-to.Consumer():
			rpc.Respond(&raft.AppendEntriesResponse{Term: 9, Success: true}, nil)
		case <-t.Context().Done():
			return
		}
	}
}

// acceptingPipeline returns a pipeline to a replica that accepts everything at once.
func acceptingPipeline(t *testing.T, log Durability) raft.AppendPipeline {
	b := inProcessAddressBook()
	a := startNode(t, b, "a", Config{Heartbeat: time.Second})
	c := startNode(t, b, "c", Config{})
	t.Cleanup(a.close)
	t.Cleanup(c.close)

	from := a.Group(group, "a/1", log)
	to := c.Group(group, "c/1", nil)
	from.Attach(fixedRoleState{state: raft.Leader})
	to.Attach(fixedState{term: 9, last: 40})
	go acceptAppends(t, to)
	p, err := from.AppendEntriesPipeline("c/1", "c/1")
	if err != nil {
		t.Fatal(err)
	}

	return p
}

// roundTrip sends appends, and returns the time until all responses have arrived.
func roundTrip(t *testing.T, p raft.AppendPipeline, appends ...*raft.AppendEntriesRequest) time.Duration {
	t.Helper()
	begin := time.Now()

	for _, req := range appends {
		if _, err := p.AppendEntries(req, &raft.AppendEntriesResponse{}); err != nil {
			t.Fatal(err)
		}
	}

	for range appends {
		<-p.Consumer()
	}
	return time.Since(begin)
}
