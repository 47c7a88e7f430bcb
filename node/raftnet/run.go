package raftnet

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// This file detects two processes that run on copies of the same data directory. They share an identity, so together they
// could vote twice in one term. Each process sends a random run id with every call and stream. When a node sees a new run
// id for a member, it calls the member's previous address. If a different process responds there, the new one is rejected.

// callRun is the method that returns a process's run id.
const callRun = "run"

// runQueryTimeout bounds a call of callRun to a previous address. It is short because that machine is often gone.
const runQueryTimeout = time.Second

// peerRun describes the most recently seen process of a peer. A "run" lasts from the start of a process until its exit.
type peerRun struct {
	id, addr string        // run id and advertised address, from the request headers
	checked  chan struct{} // closed once the fields below are set; they are immutable afterwards

	resolvedAddr  string // what Config.Resolve returned when this run was first seen
	duplicateAddr string // address of another live process with the same identity, or ""
}

// DuplicateNodeError means that this process must stop because another process is running with the same node identity. Addr is
// the address of the other process.
type DuplicateNodeError struct{ Addr string }

func (e *DuplicateNodeError) Error() string {
	return fmt.Sprintf("raftnet: another process with the identity of this node runs at %s", e.Addr)
}

// checkRun returns a gRPC status error if another live process has the same node identity as the sender, whose run id and address
// are given. The first request with a new run id performs the check. Later requests wait for its result and reuse it.
func (n *Net) checkRun(ctx context.Context, nodeID, id, addr string) error {
	n.mu.Lock()
	last := n.runs[nodeID]
	r := last
	if last == nil || last.id != id {
		r = &peerRun{id: id, addr: addr, checked: make(chan struct{})}
		n.runs[nodeID] = r
	}
	n.mu.Unlock()

	if r != last {
		n.resetContact(nodeID)
		r.resolvedAddr, _ = n.cfg.Resolve(nodeID)
		r.duplicateAddr = n.findDuplicate(nodeID, r, last)
		close(r.checked)
	}

	select {
	case <-r.checked:
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}

	if r.duplicateAddr != "" {
		n.logRejection(nodeID, &DuplicateNodeError{r.duplicateAddr})
		return status.Error(codes.AlreadyExists, r.duplicateAddr)
	}
	return nil
}

// findDuplicate returns the address at which a process other than r runs as the given node, or "" if it finds none. last
// is the previously seen run, or nil.
func (n *Net) findDuplicate(nodeID string, r, last *peerRun) string {
	candidates := []string{r.resolvedAddr}
	if last != nil && last.duplicateAddr == "" && last.addr != r.resolvedAddr {
		candidates = append(candidates, last.addr)
	}

	for _, addr := range candidates {
		if addr == "" || addr == r.addr {
			continue // two processes cannot have the same address
		}
		if other := n.queryRunID(nodeID, addr); other != "" && other != r.id {
			return addr
		}
	}
	return ""
}

// locate returns a peer's current address. A peer that has moved advertises its new address in its own requests long
// before gossip and the catalog report it, so that address takes precedence until the result of Config.Resolve changes.
func (n *Net) locate(nodeID string) (addr string, ok bool) {
	addr, ok = n.cfg.Resolve(nodeID)
	n.mu.Lock()
	r := n.runs[nodeID]
	n.mu.Unlock()

	if r == nil {
		return addr, ok
	}

	select {
	case <-r.checked:
		usable := r.duplicateAddr == "" && r.addr != ""
		if usable && r.resolvedAddr == addr {
			return r.addr, true
		}
	default:
	}
	return addr, ok
}

// Ping sends a peer a no-op call, so that the peer learns the current lineage.History of this node's data directory from the
// request headers. It is best effort.
func (n *Net) Ping(ctx context.Context, nodeID string) {
	_, _ = n.Call(ctx, nodeID, callRun, nil) // a failure is harmless: later calls carry the same headers
}

// queryRunID returns the run id of the node's process at addr, or "" if the call fails.
func (n *Net) queryRunID(nodeID, addr string) string {
	conn, err := n.dial(nodeID, addr)
	if err != nil {
		return ""
	}
	defer conn.Close()

	ctx, cancel := context.WithTimeout(n.ctx, runQueryTimeout)
	defer cancel()

	req := encodeCall(callRun, nil)
	var resp []byte
	if err := conn.Invoke(n.withIdentity(ctx, nodeID), methodCall, &req, &resp); err != nil {
		return ""
	}
	return string(resp)
}
