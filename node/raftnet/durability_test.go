package raftnet

import (
	"errors"
	"math"
	"sync"
	"testing"
	"time"

	"github.com/hashicorp/raft"
)

// manualDisk implements Durability. The test decides when entries are on disk.
type manualDisk struct {
	mu      sync.Mutex
	durable uint64
	waiting map[uint64]func(error)
}

func (d *manualDisk) Durable() uint64 {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.durable
}

func (d *manualDisk) When(index uint64, done func(error)) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.waiting == nil {
		d.waiting = make(map[uint64]func(error))
	}
	d.waiting[index] = done
}

func (d *manualDisk) callbackFor(index uint64) func(error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.waiting[index]
}

// respondToAppends responds to every append immediately, with the given success, as Raft does when StoreLogs returns before the sync.
func respondToAppends(t *testing.T, g *GroupTransport, success bool) {
	done := make(chan struct{})
	t.Cleanup(func() { close(done) })

	go func() {
		for {
			select {
			case rpc := <-g.Consumer():
				rpc.Respond(&raft.AppendEntriesResponse{Term: 1, Success: success, LastLog: 9}, nil)
			case <-done:
				return
			}
		}
	}()
}

// appendOneEntry sends an entry. The returned channel receives nil if the follower accepts the entry, and an error otherwise.
func appendOneEntry(g *GroupTransport, index uint64) <-chan error {
	result := make(chan error, 1)
	go func() {
		var resp raft.AppendEntriesResponse
		err := g.AppendEntries("c/1", "c/1", &raft.AppendEntriesRequest{
			RPCHeader: header, Term: 1, PrevLogEntry: index - 1, PrevLogTerm: 1, Entries: []*raft.Log{{Index: index, Term: 1, Data: []byte("x")}},
		}, &resp)
		if err == nil && !resp.Success {
			err = errors.New("rejected")
		}

		result <- err
	}()
	return result
}

func TestFollowerConfirmsEntriesAfterSync(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()
	defer c.close()

	d := new(manualDisk)
	to := c.Group(group, "c/1", d)
	to.Attach(fixedState{term: 1})

	from := a.Group(group, "a/1", nil)
	respondToAppends(t, to, true)
	first := appendOneEntry(from, 1)
	second := appendOneEntry(from, 2)
	eventually(t, "both are written before either is on disk", func() bool { return d.callbackFor(1) != nil && d.callbackFor(2) != nil })

	select {
	case err := <-first:
		t.Fatalf("first entry: got response %v before it was on disk", err)
	case err := <-second:
		t.Fatalf("second entry: got response %v before it was on disk", err)
	case <-time.After(50 * time.Millisecond):
	}

	d.callbackFor(1)(nil)
	if err := <-first; err != nil {
		t.Errorf("first entry is on disk: got error %v", err)
	}

	d.callbackFor(2)(errors.New("the disk is gone"))
	if err := <-second; err == nil {
		t.Error("second entry could not be stored: got no error")
	}
}

func TestRejectionDoesNotWaitForDisk(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()
	defer c.close()

	d := new(manualDisk)
	to := c.Group(group, "c/1", d)
	to.Attach(fixedState{term: 1})

	respondToAppends(t, to, false)
	if err := <-appendOneEntry(a.Group(group, "a/1", nil), 1); err == nil || err.Error() != "rejected" {
		t.Errorf("got error %v, want rejected", err)
	}
	if d.callbackFor(1) != nil {
		t.Error("the follower waited for the disk")
	}
}

func TestLeaderAdvertisesNoCommitBeyondItsDisk(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()
	defer c.close()

	d := new(manualDisk)
	from := a.Group(group, "a/1", d)
	to := c.Group(group, "c/1", nil)
	to.Attach(fixedState{term: 1})

	p, err := from.AppendEntriesPipeline("c/1", "c/1")
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()

	for _, test := range []struct{ durable, commit, want uint64 }{
		{7, 9, 7}, {9, 9, 9}, {math.MaxUint64, 9, 9}, {12, 9, 9},
	} {
		d.mu.Lock()
		d.durable = test.durable
		d.mu.Unlock()

		req := &raft.AppendEntriesRequest{RPCHeader: header, Term: 1, PrevLogEntry: 9, PrevLogTerm: 1, LeaderCommitIndex: test.commit}
		receivedCommitIndex := func() uint64 {
			rpc := <-to.Consumer()
			rpc.Respond(&raft.AppendEntriesResponse{Term: 1, Success: true}, nil)
			return rpc.Command.(*raft.AppendEntriesRequest).LeaderCommitIndex
		}

		if _, err := p.AppendEntries(req, new(raft.AppendEntriesResponse)); err != nil {
			t.Fatal(err)
		}
		if got := receivedCommitIndex(); got != test.want {
			t.Errorf("%+v, in a pipeline: got commit index %d", test, got)
		}

		done := make(chan error, 1)
		go func() { done <- from.AppendEntries("c/1", "c/1", req, new(raft.AppendEntriesResponse)) }()
		if got := receivedCommitIndex(); got != test.want {
			t.Errorf("%+v: got commit index %d", test, got)
		}

		if err := <-done; err != nil {
			t.Fatal(err)
		}
		if req.LeaderCommitIndex != test.commit {
			t.Errorf("%+v: the transport modified the caller's request", test)
		}
	}
}
