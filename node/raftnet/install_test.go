package raftnet

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/storage/wire"
)

func snapshotRequest(size int) *raft.InstallSnapshotRequest {
	return &raft.InstallSnapshotRequest{RPCHeader: header, SnapshotVersion: 1, Term: 9, Configuration: configuration, Size: int64(size)}
}

// receiveSnapshot acts as a Raft instance that receives one snapshot. It closes began when the request arrives, and sends the result
// of reading the snapshot on the returned channel.
func receiveSnapshot(t *testing.T, g *GroupTransport, began chan<- struct{}) <-chan error {
	done := make(chan error, 1)
	go func() {
		rpc := <-g.Consumer()
		close(began)
		n, err := io.Copy(io.Discard, rpc.Reader)
		if err == nil && n != rpc.Command.(*raft.InstallSnapshotRequest).Size {
			err = io.ErrShortBuffer
		}

		if _, again := io.Copy(io.Discard, rpc.Reader); err != nil && again == nil {
			t.Error("got no error from a read after one that failed")
		}

		rpc.Respond(&raft.InstallSnapshotResponse{Term: 9, Success: err == nil}, err)
		done <- err
	}()

	return done
}

type blockingReader struct{ until <-chan struct{} }

func (b blockingReader) Read([]byte) (int, error) {
	<-b.until
	return 0, io.EOF
}

func TestInstall(t *testing.T) {
	defer func(d time.Duration) { installStallTimeout = d }(installStallTimeout)
	installStallTimeout = 300 * time.Millisecond
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer c.close()
	defer a.close()

	from := a.Group(group, "a/1", nil)
	to := c.Group(group, "c/1", nil)
	to.Attach(fixedState{term: 9})

	install := func(req *raft.InstallSnapshotRequest, data io.Reader) (error, error) {
		began := make(chan struct{})
		got := receiveSnapshot(t, to, began)
		if r, ok := data.(*delayedErrorReader); ok {
			r.after = began
		}

		from.unreachable.remove("c/1") // as if it had responded to a heartbeat
		var resp raft.InstallSnapshotResponse
		err := from.InstallSnapshot("c/1", "c/1", req, &resp, data)
		if err == nil && !resp.Success {
			t.Error("got neither success nor an error")
		}
		return err, <-got
	}

	const size = 3*chunkBytes + 7
	if err, got := install(snapshotRequest(size), bytes.NewReader(make([]byte, size))); err != nil || got != nil {
		t.Fatalf("got errors %v (sender) and %v (receiver), want none", err, got)
	}

	if err, got := install(snapshotRequest(size), bytes.NewReader(make([]byte, size-1))); err == nil || !errors.Is(got, io.ErrUnexpectedEOF) {
		t.Errorf("too short: got errors %v (sender) and %v (receiver)", err, got)
	}
	if err, got := install(snapshotRequest(size), bytes.NewReader(make([]byte, size+1))); err == nil || !errors.Is(got, wire.ErrCorrupt) {
		t.Errorf("too long: got errors %v (sender) and %v (receiver)", err, got)
	}

	unreadable := errors.New("unreadable")
	if err, got := install(snapshotRequest(size), &delayedErrorReader{err: unreadable}); !errors.Is(err, unreadable) || got == nil {
		t.Errorf("read error: got errors %v (sender) and %v (receiver)", err, got)
	}

	release := make(chan struct{})
	from.unreachable.remove("c/1")
	got := receiveSnapshot(t, to, make(chan struct{}))
	sent := make(chan error, 1)
	go func() {
		sent <- from.InstallSnapshot("c/1", "c/1", snapshotRequest(size), &raft.InstallSnapshotResponse{}, blockingReader{release})
	}()

	if err := <-got; err == nil {
		t.Error("receiver: got no error although the sender hangs")
	}

	close(release)
	if err := <-sent; err == nil {
		t.Error("sender: got no error although it hung")
	}
}

// delayedErrorReader returns an error after the receiver has started. An earlier error could cancel the request before
// it reaches the receiver.
type delayedErrorReader struct {
	err   error
	after <-chan struct{}
}

func (r *delayedErrorReader) Read([]byte) (int, error) {
	<-r.after
	return 0, r.err
}

// fixedRoleState is a fake Raft instance with a fixed role (leader, follower and so on).
type fixedRoleState struct {
	fixedState
	state raft.RaftState
}

func (s fixedRoleState) State() raft.RaftState { return s.state }

// Raft waits for its transfers when it shuts down. A transfer must therefore be aborted even if the receiver never responds.
func TestSnapshotTransferIsAbortedWhenLeadershipIsLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		defer func(d time.Duration) { installStallTimeout = d }(installStallTimeout)
		installStallTimeout = 4 * time.Second
		b := inProcessAddressBook()
		a := startNode(t, b, "a", Config{})
		c := startNode(t, b, "c", Config{})
		defer a.close()
		defer c.close()

		from := a.Group(group, "a/1", nil)
		to := c.Group(group, "c/1", nil)
		from.Attach(fixedRoleState{state: raft.Leader})
		to.Attach(fixedState{term: 9})

		done := make(chan error, 1)
		go func() {
			done <- from.InstallSnapshot("c/1", "c/1", snapshotRequest(1), &raft.InstallSnapshotResponse{}, strings.NewReader("x"))
		}()

		<-to.Consumer() // the whole snapshot has arrived but gets no response
		from.Attach(fixedRoleState{state: raft.Shutdown})

		select {
		case err := <-done:
			if !errors.Is(err, errNotLeader) {
				t.Fatalf("got error %v, want errNotLeader", err)
			}
		case <-time.After(time.Minute):
			t.Fatal("the transfer does not end")
		}
	})
}

func TestCloseFailsRequestsInFlight(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer c.close()

	from := a.Group(group, "a/1", nil)
	to := c.Group(group, "c/1", nil)
	to.Attach(fixedState{term: 1})

	done := make(chan error, 1)
	sendAppend := func() {
		done <- from.AppendEntries("c/1", "c/1", &raft.AppendEntriesRequest{RPCHeader: header, Term: 1, PrevLogEntry: 1}, &raft.AppendEntriesResponse{})
	}

	go sendAppend()
	<-to.Consumer()
	if err := from.Close(); err != nil {
		t.Fatal(err)
	}

	if err := <-done; !errors.Is(err, ErrClosed) {
		t.Fatalf("after closing the transport: got error %v, want ErrClosed", err)
	}

	from.Attach(fixedState{term: 1})
	go sendAppend()

	eventually(t, "the append is sent", func() bool { // it does not reach the Consumer, because the sender's worker is still waiting for the first response
		p, err := a.peer("c")
		if err != nil {
			t.Fatal(err)
		}

		s, err := p.open(entryConn)
		if err != nil {
			t.Fatal(err)
		}

		s.mu.Lock()
		defer s.mu.Unlock()
		return len(s.calls) == 1
	})

	a.close()
	if err := <-done; err == nil {
		t.Fatal("after closing the Net: got no error")
	}

	if _, err := a.Call(context.Background(), "c", "echo", nil); !errors.Is(err, ErrClosed) {
		t.Fatalf("call after closing: got error %v, want ErrClosed", err)
	}
	if err := from.AppendEntries("c/1", "c/1", &raft.AppendEntriesRequest{Term: 1}, &raft.AppendEntriesResponse{}); !errors.Is(err, ErrClosed) {
		t.Fatalf("heartbeat after closing: got error %v, want ErrClosed", err)
	}
	if _, err := from.AppendEntriesPipeline("c/1", "c/1"); !errors.Is(err, ErrClosed) {
		t.Fatalf("pipeline after closing: got error %v, want ErrClosed", err)
	}
}
