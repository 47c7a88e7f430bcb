package raftnet

import (
	"errors"
	"testing"
)

// While the first process runs, a second one with the same identity is rejected, both by a node that has received requests
// from the first and by a node that only knows its address. Once the first process has stopped, the second is accepted.
func TestSecondProcessWithSameIdentityIsRejected(t *testing.T) {
	b := &addressBook{addrs: map[string]string{}}
	contacted := startNode(t, b, "heard", Config{})
	uncontacted := startNode(t, b, "never", Config{})
	defer contacted.close()
	defer uncontacted.close()

	contacted.Handle("echo", echoHandler)
	uncontacted.Handle("echo", echoHandler)
	key := b.newKey(t, "twice")
	first := startNode(t, b, "twice", Config{Key: key})

	at, _ := b.find("twice")
	if _, err := first.Call(t.Context(), "heard", "echo", nil); err != nil {
		t.Fatal(err)
	}

	startDuplicate := func() (*node, chan error) {
		reasons := make(chan error, 10)
		n := startNode(t, b, "twice", Config{Key: key, OnExpelled: func(reason error) { reasons <- reason }})
		b.set("twice", at) // the others still have the address of the first process
		return n, reasons
	}

	for _, receiver := range []string{"heard", "never"} {
		second, reasons := startDuplicate()
		if _, err := second.Call(t.Context(), receiver, "echo", nil); err == nil {
			t.Errorf("%s: the second process is accepted", receiver)
		}

		var duplicateErr *DuplicateNodeError
		if reason := <-reasons; !errors.As(reason, &duplicateErr) || duplicateErr.Addr != at {
			t.Errorf("%s: the second process got reason %v, want a DuplicateNodeError with %s", receiver, reason, at)
		}

		second.close()
		if _, err := first.Call(t.Context(), receiver, "echo", nil); err != nil {
			t.Errorf("%s: the first process is rejected: %v", receiver, err)
		}
	}

	first.close()
	moved, _ := startDuplicate()
	defer moved.close()

	for _, receiver := range []string{"heard", "never"} {
		if _, err := moved.Call(t.Context(), receiver, "echo", nil); err != nil {
			t.Errorf("%s: the second process is rejected after the first has stopped: %v", receiver, err)
		}
	}

	moved.Handle("echo", echoHandler)
	for _, n := range []*node{contacted, uncontacted} { // Resolve still returns the old address
		if _, err := n.Call(t.Context(), "twice", "echo", nil); err != nil {
			t.Errorf("%s does not find the node at its new address: %v", n.cfg.NodeID, err)
		}
	}
}
