package raftnet

import (
	"errors"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// The node "late" starts late and must catch up on more entries than fit into one message. The node "joiner" needs a snapshot.
func TestNodesCatchUpWithLargeEntriesAndSnapshots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := inProcessAddressBook()
		a := startNode(t, b, "a", Config{})
		c := startNode(t, b, "c", Config{})
		defer a.close()
		defer c.close()
		for _, n := range []*node{a, c} {
			n.startRaft(t, "a", "c", "late")
		}
		l := leader(t, a, c)
		for i := range 7 {
			word := strings.Repeat(string(rune('a'+i)), 3*maxAppendBytes/16)
			eventually(t, "a large entry", func() bool {
				l = leader(t, a, c)
				return l.raft.Apply([]byte(word), 10*time.Second).Error() == nil
			})
		}
		late := startNode(t, b, "late", Config{})
		defer late.close()
		late.startRaft(t, "a", "c", "late")
		eventually(t, "the late node has everything", func() bool { return late.fsm.equal(l.fsm) })

		joiner := startNode(t, b, "joiner", Config{})
		defer joiner.close()
		joiner.startRaft(t)
		// The leader can change at any time, so every attempt below looks it up again.
		for _, n := range []*node{a, c, late} {
			if err := n.raft.Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
		}
		eventually(t, "a node joins", func() bool {
			l = leader(t, a, c, late, joiner)
			return l.raft.AddVoter("joiner/1", "joiner/1", 0, 10*time.Second).Error() == nil
		})
		eventually(t, "a last entry", func() bool {
			l = leader(t, a, c, late, joiner)
			return l.raft.Apply([]byte("end"), 10*time.Second).Error() == nil
		})
		eventually(t, "the joining node has everything", func() bool { return joiner.fsm.equal(l.fsm) })
		if len(joiner.fsm.text()) < 7*3*maxAppendBytes/16 {
			t.Fatalf("the joining node has %d bytes, want at least %d", len(joiner.fsm.text()), 7*3*maxAppendBytes/16)
		}
		if snaps, err := joiner.snaps.List(); err != nil || len(snaps) == 0 {
			t.Fatalf("the joining node got no snapshot: %v", err)
		}

		// Leadership can be transferred.
		eventually(t, "the joining node leads", func() bool {
			l = leader(t, a, c, late, joiner)
			return l == joiner || (l.raft.LeadershipTransferToServer("joiner/1", "joiner/1").Error() == nil && joiner.raft.State() == raft.Leader)
		})
	})
}

// After the pipeline rejects a large append, Raft resends it outside the pipeline, where the transport splits it.
func TestPipelineRejectsLargeAppends(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	defer a.close()

	p, err := a.Group(group, "a/1", nil).AppendEntriesPipeline("c/1", "c/1")
	if err != nil {
		t.Fatal(err)
	}

	if _, err := p.AppendEntries(appendOf(1, maxAppendBytes/2, maxAppendBytes/2), &raft.AppendEntriesResponse{}); !errors.Is(err, errTooLarge) {
		t.Fatalf("got error %v, want errTooLarge", err)
	}
	if _, err := p.AppendEntries(appendOf(1, 1), &raft.AppendEntriesResponse{}); !errors.Is(err, raft.ErrPipelineShutdown) {
		t.Fatalf("after that: got error %v, want ErrPipelineShutdown", err)
	}

	for range 2 {
		if err := p.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// The transport acknowledges a heartbeat of the current term by itself. One with a newer term must wait for Raft's main loop.
func TestHeartbeatsAreAcknowledgedWhileMainLoopIsBusy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := inProcessAddressBook()
		a := startNode(t, b, "a", Config{})
		c := startNode(t, b, "c", Config{})
		defer a.close()
		defer c.close()

		from := a.Group(group, "a/1", nil)
		to := c.Group(group, "c/1", nil)
		to.Attach(fixedState{term: 5, last: 40}) // nothing reads its Consumer, like a busy main loop

		beat := func(term uint64) (raft.AppendEntriesResponse, error) {
			var resp raft.AppendEntriesResponse
			err := from.AppendEntries("c/1", "c/1", &raft.AppendEntriesRequest{RPCHeader: header, Term: term}, &resp)
			return resp, err
		}

		for range consumerQueueLength {
			if resp, err := beat(5); err != nil || !resp.Success || resp.LastLog != 40 {
				t.Fatalf("current term: got %+v, error %v; want success", resp, err)
			}
		}

		if resp, err := beat(5); !errors.Is(err, errTimeout) {
			t.Fatalf("main loop's queue is full: got %+v, error %v; want a timeout", resp, err)
		}
		if resp, err := beat(6); !errors.Is(err, errTimeout) {
			t.Fatalf("newer term: got %+v, error %v; want a timeout", resp, err)
		}
		if resp, err := beat(4); err != nil || resp.Success || resp.Term != 5 {
			t.Fatalf("older term: got %+v, error %v; want a rejection with term 5", resp, err)
		}
	})
}
