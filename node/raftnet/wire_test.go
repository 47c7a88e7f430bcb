package raftnet

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"reflect"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/holdfastdb/holdfast/storage/wire"
)

func appendOf(prev uint64, sizes ...int) *raft.AppendEntriesRequest {
	req := &raft.AppendEntriesRequest{RPCHeader: header, Term: 9, PrevLogEntry: prev, PrevLogTerm: 1, LeaderCommitIndex: prev + 2}
	for i, size := range sizes {
		req.Entries = append(req.Entries, &raft.Log{Index: prev + uint64(i) + 1, Term: 2 + uint64(i), Data: make([]byte, size)})
	}
	return req
}

func TestSplitAppendYieldsValidAppends(t *testing.T) {
	req := appendOf(10, 100, 100, 5000, 1, 1, 900)
	var entries []*raft.Log
	prev := req.PrevLogEntry

	prevTerm := req.PrevLogTerm
	list := splitAppend(req, 1000)
	for i, p := range list {
		if p.PrevLogEntry != prev || p.PrevLogTerm != prevTerm || p.Term != req.Term || len(p.Entries) == 0 {
			t.Fatalf("part %d: got %+v, want it to follow entry %d of term %d", i, p, prev, prevTerm)
		}
		if len(p.Entries) > 1 && appendBytes(p) > 1000 {
			t.Errorf("part %d: got %d bytes, want at most 1000", i, appendBytes(p))
		}

		last := p.Entries[len(p.Entries)-1]
		if i < len(list)-1 && p.LeaderCommitIndex > last.Index {
			t.Errorf("part %d: got commit index %d, want at most its last entry %d", i, p.LeaderCommitIndex, last.Index)
		}

		prev = last.Index
		prevTerm = last.Term
		entries = append(entries, p.Entries...)
	}

	if len(list) < 3 || !reflect.DeepEqual(entries, req.Entries) || list[len(list)-1].LeaderCommitIndex != req.LeaderCommitIndex {
		t.Fatalf("got %d parts with %d entries, want at least 3 with all of %d", len(list), len(entries), len(req.Entries))
	}
	if whole := splitAppend(appendOf(3), 1000); len(whole) != 1 || len(whole[0].Entries) != 0 {
		t.Fatalf("empty append: got %d parts, want 1", len(whole))
	}
}

func TestRequestsThatWouldMakeRaftPanicAreRejected(t *testing.T) {
	bad := map[string]any{
		"type":               &raft.AppendEntriesRequest{Entries: []*raft.Log{{Index: 1, Type: raft.LogRemovePeerDeprecated}}},
		"gap":                &raft.AppendEntriesRequest{PrevLogEntry: 4, Entries: []*raft.Log{{Index: 6}}},
		"configuration":      &raft.AppendEntriesRequest{Entries: []*raft.Log{{Index: 1, Type: raft.LogConfiguration, Data: []byte("?")}}},
		"state's":            &raft.InstallSnapshotRequest{SnapshotVersion: 1, Configuration: []byte("?")},
		"no configuration":   &raft.InstallSnapshotRequest{SnapshotVersion: 1},
		"term of entries":    &raft.AppendEntriesRequest{Term: maxTerm + 1},
		"term of a vote":     &raft.RequestVoteRequest{Term: 1<<64 - 1},
		"term of a pre-vote": &raft.RequestPreVoteRequest{Term: maxTerm + 1},
		"term of a state":    &raft.InstallSnapshotRequest{SnapshotVersion: 1, Configuration: configuration, Term: maxTerm + 1},
		"a state's bad size": &raft.InstallSnapshotRequest{SnapshotVersion: 1, Configuration: configuration, Size: -1},
	}

	for name, req := range bad {
		k, b := appendRequest(nil, req)
		if got, err := decodeRequest(k, b); !errors.Is(err, wire.ErrCorrupt) {
			t.Errorf("%s: got %+v, error %v; want ErrCorrupt", name, got, err)
		}
	}

	for name, resp := range map[string]any{ // Raft also adopts the terms in responses
		"entries": &raft.AppendEntriesResponse{Term: maxTerm + 1}, "vote": &raft.RequestVoteResponse{Term: maxTerm + 1},
		"pre-vote": &raft.RequestPreVoteResponse{Term: maxTerm + 1}, "state": &raft.InstallSnapshotResponse{Term: maxTerm + 1},
	} {
		b, err := appendResponse(nil, resp)
		if err != nil {
			t.Fatal(err)
		}
		if err := decodeResponse(b, resp); !errors.Is(err, wire.ErrCorrupt) {
			t.Errorf("term in a response to %s: got error %v, want ErrCorrupt", name, err)
		}
	}
}

func TestForgedCountsAreRejected(t *testing.T) {
	h := appendHeader(nil, raft.RPCHeader{})
	forged := append(h, 1, 0, 0, 0)
	forged = binary.AppendUvarint(forged, 1<<20)

	forged = append(forged, make([]byte, minLogBytes<<20)...) // enough zero bytes for the declared number of entries
	if _, err := decodeRequest(kindAppend, forged); !errors.Is(err, wire.ErrCorrupt) {
		t.Fatalf("entries: got error %v, want ErrCorrupt", err)
	}

	queries := binary.AppendUvarint(nil, 1<<20)
	if _, err := decodeTermQueries(append(queries, make([]byte, 2<<20)...)); !errors.Is(err, wire.ErrCorrupt) {
		t.Fatalf("term queries: got error %v, want ErrCorrupt", err)
	}

	if err := newQueue(0).push(&frame{body: make([]byte, maxBody+1)}); !errors.Is(err, errTooLarge) {
		t.Fatalf("large frame: got error %v, want errTooLarge", err)
	}
	if _, err := (*Net)(nil).ConfirmTerms(t.Context(), "b", make([]TermQuery, maxQueries+1)); !errors.Is(err, errTooLarge) {
		t.Fatalf("too many term queries to send: got error %v, want errTooLarge", err)
	}
}

// sendFrames sends frames on a new stream and returns the error with which the stream closes.
func sendFrames(t *testing.T, from *node, to string, frames ...frame) error {
	t.Helper()
	p, err := from.peer(to)
	if err != nil {
		t.Fatal(err)
	}

	conn, err := p.conn(entryConn)
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(from.withIdentity(t.Context(), ""), 10*time.Second)
	defer cancel()

	st, err := conn.NewStream(ctx, &framesDesc, methodFrames)
	if err != nil {
		t.Fatal(err)
	}

	for i := range frames {
		b := frames[i].append([]byte{formatVersion})
		if err := st.SendMsg(&b); err != nil && !errors.Is(err, io.EOF) {
			t.Fatal(err)
		}
	}

	for {
		var b []byte
		if err := st.RecvMsg(&b); err != nil {
			return err
		}
	}
}

func TestForgedFramesCloseStream(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()
	defer c.close()

	g := c.Group(group, "c/1", nil)
	g.Attach(fixedState{term: 1})

	_, vote := appendRequest(nil, &raft.RequestVoteRequest{RPCHeader: header})
	_, state := appendRequest(nil, &raft.InstallSnapshotRequest{RPCHeader: header, SnapshotVersion: 1, Configuration: configuration})
	for name, f := range map[string]frame{
		"a replica of another node asks": {kind: kindVote, group: group, to: "c/1", from: "x/1", body: vote},
		"another node asks for terms":    {kind: kindTerms, from: "x", body: appendTermQueries(nil, nil)},
		"a state comes in a frame":       {kind: kindSnapshot, group: group, to: "c/1", from: "a/1", body: state},
	} {
		if err := sendFrames(t, a, "c", f); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: got error %v, want INVALID_ARGUMENT", name, err)
		}
	}

	select {
	case rpc := <-g.Consumer():
		t.Fatalf("Raft got %+v, want nothing", rpc.Command)
	default:
	}
}

// An invalid term query must fail without closing the stream, so that later requests still work.
func TestInvalidTermQueryIsRejected(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()
	defer c.close()

	c.Group(group, "c/1", nil).Attach(fixedState{term: 5})
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()

	if _, err := a.sendTermQueries(ctx, "c", []byte{1}); err == nil || !strings.Contains(err.Error(), "term queries") {
		t.Errorf("invalid query: got error %v, want one about term queries", err)
	}

	asked := []TermQuery{{Group: group, Replica: "c/1"}, {Group: group, Replica: "c/2"}}
	if terms, err := a.ConfirmTerms(ctx, "c", asked); err != nil || !slices.Equal(terms, []uint64{5, 0}) {
		t.Errorf("next query: got terms %v, error %v; want 5 and 0", terms, err)
	}

	c.server.Stop()
	if _, err := a.ConfirmTerms(ctx, "c", asked); err == nil {
		t.Error("query to a stopped node: got no error")
	}
}

// The node accepts connections but never responds. Requests to it must time out concurrently, not one after
// another.
func TestRequestsToUnresponsiveNodeTimeOutConcurrently(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := inProcessAddressBook()
		lis := b.listen(t, "mute")
		defer lis.Close()

		go func() {
			for {
				if _, err := lis.Accept(); err != nil {
					return
				}
			}
		}()

		b.set("none", "")
		a := startNode(t, b, "a", Config{})
		defer a.close()

		start := time.Now()
		errs := make(chan error, 64)
		for i := range cap(errs) {
			go func() {
				errs <- a.Group(uint32(i), "a/1", nil).AppendEntries("mute/1", "mute/1", &raft.AppendEntriesRequest{Term: 1}, &raft.AppendEntriesResponse{})
			}()
		}

		for range cap(errs) {
			if err := <-errs; err == nil {
				t.Error("heartbeat: got no error")
			}
		}

		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()

		if _, err := a.Call(ctx, "mute", "echo", nil); err == nil {
			t.Error("call: got no error")
		}
		if took := time.Since(start); took > connectTimeout {
			t.Errorf("64 heartbeats took %v, want at most %v", took, connectTimeout)
		}
		if _, err := a.Call(t.Context(), "none", "echo", nil); !errors.Is(err, ErrNoAddress) {
			t.Errorf("node without an address: got error %v, want ErrNoAddress", err)
		}
	})
}

func TestCallFailsIfAddressBelongsToAnotherNode(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	a := startNode(t, b, "a", Config{})
	c := startNode(t, b, "c", Config{})
	defer a.close()
	defer c.close()

	addr, _ := b.find("c")
	b.set("gone", addr)
	b.newKey(t, "gone")

	c.Handle("echo", func(context.Context, string, []byte) ([]byte, error) { return nil, nil })
	if _, err := a.Call(t.Context(), "gone", "echo", nil); err == nil || !strings.Contains(err.Error(), "is not node gone") {
		t.Fatalf("got error %v, want one about another node", err)
	}

	if _, err := a.Call(t.Context(), "c", "nothing", nil); !errors.Is(err, ErrNoMethod) {
		t.Fatalf("unknown method: got error %v, want ErrNoMethod", err)
	}
}
