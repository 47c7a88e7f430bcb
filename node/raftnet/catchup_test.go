package raftnet

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// withThreeNodeGroup runs scenario on a three-node group under synctest. The commit timeout is an hour, so that it never
// triggers replication and hides a follower that was left behind.
func withThreeNodeGroup(t *testing.T, scenario func(t *testing.T, b *addressBook, leader, away, other *node)) {
	synctest.Test(t, func(t *testing.T) {
		b := inProcessAddressBook()
		var nodes []*node
		for _, id := range []string{"a", "b", "c"} {
			nodes = append(nodes, startNode(t, b, id, Config{}))
		}

		for _, n := range nodes {
			n.commit = time.Hour
			n.startRaft(t, "a", "b", "c")
		}

		l := leader(t, nodes...)
		i := slices.Index(nodes, l)
		apply(t, l, 3)
		time.Sleep(time.Second) // until pipelines to both followers are used
		scenario(t, b, l, nodes[(i+1)%3], nodes[(i+2)%3])
	})
}

// restart starts a node again with its old log.
func (n *node) restart(t *testing.T, b *addressBook) *node {
	t.Helper()
	back := startNode(t, b, n.cfg.NodeID, Config{})
	back.commit = n.commit
	back.logs = n.logs
	back.snaps = n.snaps
	back.fsm = &recordingFSM{}
	back.startRaft(t)
	return back
}

// apply writes entries one after the other.
func apply(t *testing.T, l *node, count int) {
	t.Helper()
	for i := range count {
		if err := l.raft.Apply(fmt.Append(nil, i), time.Second).Error(); err != nil {
			t.Fatal(err)
		}
	}
}

// within fails the test if ok does not return true within the given time.
func within(t *testing.T, d time.Duration, what string, ok func() bool) {
	t.Helper()
	for begin := time.Now(); !ok(); time.Sleep(time.Millisecond) {
		if time.Since(begin) > d {
			t.Fatalf("not within %v: %s", d, what)
		}
	}
}

func TestReturnedReplicaGetsAllEntriesWithoutNewWrites(t *testing.T) {
	withThreeNodeGroup(t, func(t *testing.T, b *addressBook, l, away, other *node) {
		for i := range 5 { // vary when the follower restarts, relative to the leader's reconnection attempts
			away.close()
			apply(t, l, 5*maxAppendEntries)
			time.Sleep(5 * time.Second) // until appends wait for the unreachable replica
			apply(t, l, 5*maxAppendEntries)
			time.Sleep(10*time.Second + time.Duration(i)*70*time.Millisecond)
			away = away.restart(t, b)
			within(t, 400*time.Millisecond, "the replica has all entries", func() bool { return away.raft.LastIndex() == l.raft.LastIndex() })
		}

		for _, n := range []*node{away, other, l} {
			n.close()
		}
	})
}

// The idle leader does not notice that a follower has restarted, so it sends the next entry on the old pipeline, where it fails.
func TestFirstEntryAfterRestartIsReplicatedImmediately(t *testing.T) {
	withThreeNodeGroup(t, func(t *testing.T, b *addressBook, l, away, other *node) {
		away.close()
		back := away.restart(t, b)
		time.Sleep(time.Minute)
		other.close()

		begin := time.Now()
		if err := l.raft.Apply([]byte("needs both"), time.Second).Error(); err != nil || time.Since(begin) > 250*time.Millisecond {
			t.Errorf("committed after %v, error %v; want at most 250ms", time.Since(begin), err)
		}

		back.close()
		l.close()
	})
}

// A pipeline sends only one request per write. If it stayed open, the entries that do not fit would wait for the next write.
func TestPipelineClosesIfEntriesDoNotFitInOneRequest(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	defer a.close()

	g := a.Group(group, "a/1", nil)
	full := &raft.AppendEntriesRequest{RPCHeader: header, Term: 1}
	for i := range maxAppendEntries {
		full.Entries = append(full.Entries, &raft.Log{Index: uint64(i + 1), Term: 1})
	}

	noopRequests := 0
	g.ProposeNoop = func() { noopRequests++ }

	for _, tc := range []struct {
		last uint64
		want error
	}{{maxAppendEntries, ErrNoAddress}, {maxAppendEntries + 1, errBehind}} {
		g.Attach(fixedRoleState{fixedState{term: 1, last: tc.last}, raft.Leader})
		p, err := g.AppendEntriesPipeline("c/1", "c/1")
		if err != nil {
			t.Fatal(err)
		}

		noopRequests = 0
		if _, err := p.AppendEntries(full, &raft.AppendEntriesResponse{}); !errors.Is(err, tc.want) || noopRequests != 1 {
			t.Errorf("log with %d entries: got error %v and %d ProposeNoop calls, want %v and 1", tc.last, err, noopRequests, tc.want)
		}
	}
}

// hashicorp/raft #612: after a rejected append, Raft does not read more responses from the pipeline. An append that
// waits for room in the pipeline would block forever.
func TestRaft612RejectedAppendEndsPipeline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := inProcessAddressBook()
		a := startNode(t, b, "a", Config{})
		c := startNode(t, b, "c", Config{})
		defer a.close()
		defer c.close()

		from := a.Group(group, "a/1", nil)
		to := c.Group(group, "c/1", nil)
		from.Attach(fixedRoleState{state: raft.Leader})

		go func() {
			for {
				select {
				case rpc := <-to.Consumer():
					rpc.Respond(&raft.AppendEntriesResponse{Term: 9}, nil)
				case <-t.Context().Done():
					return
				}
			}
		}()

		p, err := from.AppendEntriesPipeline("c/1", "c/1")
		if err != nil {
			t.Fatal(err)
		}

		begin := time.Now()
		for err == nil {
			_, err = p.AppendEntries(&raft.AppendEntriesRequest{RPCHeader: header, Term: 9, PrevLogEntry: 1}, &raft.AppendEntriesResponse{})
		}

		if !errors.Is(err, raft.ErrPipelineShutdown) || time.Since(begin) > time.Second {
			t.Errorf("got error %v after %v, want ErrPipelineShutdown within 1s", err, time.Since(begin))
		}
	})
}

// After a failed append, Raft backs off for up to ten seconds. So an append to a node that is just coming back must
// not fail.
func TestAppendWaitsForConnection(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := inProcessAddressBook()
		a := startNode(t, b, "a", Config{})
		c := startNode(t, b, "c", Config{})
		defer a.close()

		from := a.Group(group, "a/1", nil)
		from.Attach(fixedRoleState{state: raft.Leader})
		c.close()

		sent := make(chan error, 1)
		go func() {
			sent <- from.AppendEntries("c/1", "c/1", &raft.AppendEntriesRequest{RPCHeader: header, PrevLogEntry: 1}, &raft.AppendEntriesResponse{})
		}()

		time.Sleep(500 * time.Millisecond)
		c = startNode(t, b, "c", Config{})
		defer c.close()

		to := c.Group(group, "c/1", nil)
		to.Attach(fixedState{})

		select {
		case rpc := <-to.Consumer():
			rpc.Respond(&raft.AppendEntriesResponse{Success: true}, nil)
		case err := <-sent:
			t.Fatal(err)
		}

		if err := <-sent; err != nil {
			t.Error(err)
		}
	})
}
