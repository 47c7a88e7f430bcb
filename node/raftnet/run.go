package raftnet

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// This file detects copied data directories, because two processes with one identity would vote twice. Each process has
// a random id, the run, which it sends with every request. When a node gets a request with a new run of a member, it
// calls the member's previous address. If another run answers there, the new process is refused.

// callRun is the method that returns the run of a process.
const callRun = "run"

// askRunTime is the timeout of this call. It is short, because often the previous machine is gone.
const askRunTime = time.Second

// run is the latest known run of a node.
type run struct {
	id, addr string
	checked  chan struct{} // closed when the fields below are set

	before string // previous address of the node
	twin   string // address of another process with the same identity, or ""
}

// TwinError means that this process must stop because another one has the same identity. Addr is the address of the
// other process.
type TwinError struct{ Addr string }

func (e *TwinError) Error() string {
	return fmt.Sprintf("raftnet: another process with the identity of this node runs at %s", e.Addr)
}

// checkRun returns an error if another process with the same identity is running.
func (n *Net) checkRun(ctx context.Context, nodeID, id, addr string) error {
	n.mu.Lock()
	last := n.runs[nodeID]
	r := last
	if last == nil || last.id != id {
		r = &run{id: id, addr: addr, checked: make(chan struct{})}
		n.runs[nodeID] = r
	}

	n.mu.Unlock()

	if r != last {
		n.restarted(nodeID)
		r.before, _ = n.cfg.Resolve(nodeID)
		r.twin = n.findTwin(nodeID, r, last)
		close(r.checked)
	}

	select {
	case <-r.checked:
	case <-ctx.Done():
		return status.FromContextError(ctx.Err()).Err()
	}

	if r.twin != "" {
		n.refused(nodeID, &TwinError{r.twin})
		return status.Error(codes.AlreadyExists, r.twin)
	}
	return nil
}

// findTwin returns the address of another process of a node, or "". last is the previously known run, or nil.
func (n *Net) findTwin(nodeID string, r, last *run) string {
	before := []string{r.before}
	if last != nil && last.twin == "" && last.addr != r.before {
		before = append(before, last.addr)
	}

	for _, addr := range before {
		if addr == "" || addr == r.addr {
			continue // two processes cannot have the same address
		}
		if other := n.runAt(nodeID, addr); other != "" && other != r.id {
			return addr
		}
	}
	return ""
}

// locate returns the address of a node. If the node has moved, its own requests contain the new address, long before
// gossip and the catalog have it.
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
		if r.twin == "" && r.addr != "" && r.before == addr {
			return r.addr, true
		}
	default:
	}
	return addr, ok
}

// Greet sends a node a request without effect, from which it learns the history of this node's data directory.
func (n *Net) Greet(ctx context.Context, nodeID string) {
	_, _ = n.Call(ctx, nodeID, callRun, nil) // any later request tells it too
}

// runAt returns the run of the node's process at an address, or "" if there is none.
func (n *Net) runAt(nodeID, addr string) string {
	conn, err := n.dial(nodeID, addr)
	if err != nil {
		return ""
	}
	defer conn.Close()

	ctx, cancel := context.WithTimeout(n.ctx, askRunTime)
	defer cancel()

	in := encodeCall(callRun, nil)
	out := []byte(nil)
	if err := conn.Invoke(n.outgoing(ctx, nodeID), methodCall, &in, &out); err != nil {
		return ""
	}
	return string(out)
}
