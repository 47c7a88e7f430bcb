package raftnet

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/hashicorp/raft"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

func inCluster(id string) Config { return Config{ClusterID: func() string { return id }} }

func echoHandler(_ context.Context, _ string, req []byte) ([]byte, error)     { return req, nil }
func echoNonMember(_ context.Context, _ PeerInfo, req []byte) ([]byte, error) { return req, nil }

// sendEachRequestKind sends a request of each kind and returns their errors.
func sendEachRequestKind(t *testing.T, from *node, to string) map[string]error {
	t.Helper()
	id := from.cfg.NodeID
	_, vote := appendRequest(nil, &raft.RequestVoteRequest{RPCHeader: header, Term: 2})
	_, state := appendRequest(nil, &raft.InstallSnapshotRequest{RPCHeader: header, SnapshotVersion: 1, Configuration: configuration})
	got := map[string]error{"a vote": sendFrames(t, from, to, frame{kind: kindVote, group: group, to: to + "/1", from: id + "/1", body: vote})}
	p, err := from.peer(to)
	if err != nil {
		t.Fatal(err)
	}

	for _, method := range []string{methodInstall, methodCall} {
		conn, err := p.conn(entryConn)
		if err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithTimeout(from.withIdentity(t.Context(), ""), 10*time.Second)
		defer cancel()

		st, err := conn.NewStream(ctx, &installDesc, method)
		if err != nil {
			t.Fatal(err)
		}

		b := encodeCall("echo", nil)
		if method == methodInstall {
			b = (&frame{kind: kindSnapshot, group: group, to: to + "/1", from: id + "/1", body: state}).append([]byte{formatVersion})
		}

		_, _ = st.SendMsg(&b), st.CloseSend() // the stream may have ended
		got[method] = st.RecvMsg(&b)
	}

	return got
}

// Non-members get the same error for every request, whatever the reason. Only nodes that are not in any cluster can
// call the methods registered with HandleNonMember.
func TestNonMembersAreRejectedWithoutReason(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	c := startNode(t, b, "c", inCluster("one"))
	joining := startNode(t, b, "joining", inCluster(""))
	defer c.close()
	defer joining.close()
	var lines bytes.Buffer
	c.log = slog.New(slog.NewTextHandler(&lines, nil))
	g := c.Group(group, "c/1", nil)
	early := joining.Group(group, "joining/1", nil)
	g.Attach(fixedState{term: 1})
	early.Attach(fixedState{term: 1})
	c.Handle("echo", echoHandler)
	c.HandleNonMember("join", echoNonMember)
	member := startNode(t, b, "member", inCluster("one"))
	defer member.close()
	if _, err := member.Call(t.Context(), "c", "echo", nil); err != nil {
		t.Errorf("call by a member: %v", err)
	}

	other := &addressBook{addrs: map[string]string{}} // nodes in this address book know c, but c does not know them
	other.newKey(t, "c")
	other.keys["c"], _ = b.keyOf("c")
	addr, _ := b.find("c")
	other.set("c", addr)
	for name, from := range map[string]*node{
		"of another cluster":       startNode(t, b, "foreign", inCluster("two")),
		"in no cluster":            startNode(t, b, "none", inCluster("")),
		"with the cluster's id":    startNode(t, other, "unknown", inCluster("one")),
		"with a member's id":       startNode(t, other, "member", inCluster("one")),
		"with the id of the asked": startNode(t, other, "c", inCluster("one")),
	} {
		t.Run(name, func(t *testing.T) {
			defer from.close()
			other.set("c", addr)

			other.mu.Lock()
			other.keys["c"], _ = b.keyOf("c")
			other.mu.Unlock()

			for what, err := range sendEachRequestKind(t, from, "c") {
				if status.Code(err) != codes.PermissionDenied || status.Convert(err).Message() != status.Convert(statusRejected).Message() {
					t.Errorf("%s: got error %v, want %v", what, err, statusRejected)
				}
			}

			if from.cfg.NodeID != "c" { // a node's calls to its own id do not use the network
				if _, err := from.Call(t.Context(), "c", "join", nil); (err == nil) != (from.cfg.ClusterID() == "") {
					t.Errorf("method for non-members: got error %v", err)
				}
			}
		})
	}
	for what, err := range sendEachRequestKind(t, c, "joining") {
		if status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s to a node that has not joined yet: got error %v, want a rejection", what, err)
		}
	}
	for _, replica := range []*GroupTransport{g, early} {
		select {
		case rpc := <-replica.Consumer():
			t.Errorf("Raft got %+v", rpc.Command)
		default:
		}
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if n := strings.Count(lines.String(), "rejected a peer request"); n != 1 || c.rejections.count == 0 {
		t.Errorf("got %d log lines for %d more rejections, want 1:\n%s", n, c.rejections.count, lines.String())
	}
}

func TestStreamEndsWhenNodeIsRemoved(t *testing.T) {
	defer func(d time.Duration) { reauthInterval = d }(reauthInterval)
	reauthInterval = time.Millisecond
	b := &addressBook{addrs: map[string]string{}}
	c := startNode(t, b, "c", Config{})
	gone := startNode(t, b, "gone", Config{})
	defer c.close()
	defer gone.close()

	ask := func() error {
		_, err := gone.ConfirmTerms(t.Context(), "c", nil)
		return err
	}

	for range 3 {
		time.Sleep(2 * reauthInterval)
		if err := ask(); err != nil {
			t.Fatalf("request of a member: %v", err)
		}
	}

	b.mu.Lock()
	b.removed["gone"] = true
	b.mu.Unlock()

	time.Sleep(2 * reauthInterval)
	if err := ask(); status.Code(err) != codes.FailedPrecondition {
		t.Errorf("request of a removed node: got error %v, want FAILED_PRECONDITION", err)
	}
}

// A removed node can still authenticate with its key, so, unlike other non-members, it gets the reason for the rejection.
func TestRemovedNodeIsInformed(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	expelled := make(chan error, 10)
	cfg := inCluster("one")
	cfg.OnExpelled = func(reason error) { expelled <- reason }
	c := startNode(t, b, "c", inCluster("one"))
	gone := startNode(t, b, "gone", cfg)
	defer c.close()
	defer gone.close()

	c.Handle("echo", echoHandler)
	if _, err := gone.Call(t.Context(), "c", "echo", nil); err != nil {
		t.Fatal(err)
	}

	b.mu.Lock()
	b.removed["gone"] = true
	b.mu.Unlock()

	for what, err := range sendEachRequestKind(t, gone, "c") {
		if status.Code(err) != codes.FailedPrecondition {
			t.Errorf("%s: got error %v, want FAILED_PRECONDITION", what, err)
		}
	}

	for range 2 {
		if _, err := gone.Call(t.Context(), "c", "echo", nil); err == nil {
			t.Error("call by a removed node: got no error")
		}
	}

	if reason := <-expelled; !errors.Is(reason, ErrRemoved) || len(expelled) > 0 {
		t.Errorf("OnExpelled was called with %v and %d more times, want ErrRemoved once", reason, len(expelled))
	}
}

// The size limit does not affect members, even if the first request on their connection is large.
func TestUnauthenticatedClientsCanSendOnlySmallRequests(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	c := startNode(t, b, "c", Config{})
	member := startNode(t, b, "member", Config{})
	joining := startNode(t, b, "joining", inCluster(""))
	defer c.close()
	defer member.close()
	defer joining.close()

	c.Handle("echo", echoHandler)
	c.HandleNonMember("join", echoNonMember)

	large := make([]byte, 20*maxUnauthBytes)
	if got, err := member.Call(t.Context(), "c", "echo", large); err != nil || len(got) != len(large) {
		t.Errorf("large request of a member: got %d bytes, error %v; want %d", len(got), err, len(large))
	}

	if _, err := joining.Call(t.Context(), "c", "join", large[:maxUnauthBytes/2]); err != nil {
		t.Errorf("small request from an unauthenticated client: %v", err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
	defer cancel()

	if _, err := joining.Call(ctx, "c", "join", large); !errors.Is(err, ErrUnreachable) {
		t.Errorf("large request from an unauthenticated client: got error %v, want ErrUnreachable", err)
	}
}

// Half of the connections are idle, and half have an unknown key. Members must still be able to connect.
func TestUnauthenticatedConnectionsAreLimited(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	c := startNode(t, b, "c", inCluster("one"))
	member := startNode(t, b, "member", inCluster("one"))
	defer c.close()
	defer member.close()

	c.Handle("echo", echoHandler)
	addr, _ := b.find("c")
	fake, err := selfSignedCert(b.newKey(t, "fake"))
	if err != nil {
		t.Fatal(err)
	}

	before := runtime.NumGoroutine()
	const count = 100
	for i := range 2 * count {
		conn, err := net.Dial("tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()

		if i%2 == 0 {
			continue // idle
		}

		session := tls.Client(conn, &tls.Config{InsecureSkipVerify: true, Certificates: []tls.Certificate{*fake}, NextProtos: []string{"h2"}})
		_ = session.Handshake() // the other side may already have closed it
		_, _ = fmt.Fprint(session, "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
	}

	eventually(t, "few goroutines", func() bool { return runtime.NumGoroutine()-before < maxHandshakes+10*maxUnauthConns })
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()

	if _, err := member.Call(ctx, "c", "echo", nil); err != nil {
		t.Errorf("call by a member: %v", err)
	}

	c.unauthConns.mu.Lock()
	defer c.unauthConns.mu.Unlock()

	if n := len(c.unauthConns.conns); n > maxUnauthConns {
		t.Errorf("got %d unauthenticated connections, want at most %d", n, maxUnauthConns)
	}
}
