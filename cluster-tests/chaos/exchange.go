package chaos

import (
	"errors"
	"fmt"
	"os"
	"slices"
	"time"
)

// joinFlags returns the flags that make n, which has no data yet, join the cluster through a randomly chosen other node.
func (r *run) joinFlags(n *Node) []string {
	others := slices.DeleteFunc(slices.Clone(r.c.Nodes), func(o *Node) bool { return o == n })
	return []string{"--join", others[r.rng.IntN(len(others))].env.gossipAdvertised}
}

// removeTimeout is the timeout for moving all replicas off a node.
const removeTimeout = time.Minute

// replaceLiveNode replaces a live node by a new one, as operators do when they replace a machine: the new node joins, and the
// old one is removed. With a probability of 50%, a third node is killed and restarted during the removal.
func (r *run) replaceLiveNode() (func() error, error) {
	replacement, i := r.c.notJoined[0], r.rng.IntN(len(r.c.Nodes))
	old := r.c.Nodes[i]
	third := r.c.Nodes[(i+1)%len(r.c.Nodes)]
	r.describe(replacement.Name+" takes the place of "+old.Name, old)
	replacement.join = r.joinFlags(replacement)

	if err := errors.Join(replacement.Start(), replacement.WaitReady(30*time.Second)); err != nil {
		return nil, err
	}

	killed := make(chan error, 1)
	if r.rng.IntN(2) == 0 {
		r.note(third.Name + " is killed meanwhile")
		pause, downtime := time.Duration(r.rng.Int64N(int64(time.Second))), randomDuration(r.rng, time.Second)
		go func() { // its result is awaited below
			time.Sleep(pause)
			third.Kill()
			time.Sleep(downtime)
			killed <- third.Start()
		}()
	} else {
		killed <- nil
	}

	exited := old.expectExit() // a removed node exits by itself
	err := r.c.wait(removeTimeout, "removal of "+old.Name, func() error {
		out, err := r.c.command("cluster", "remove", old.Name).CombinedOutput()
		if err != nil {
			return fmt.Errorf("%w: %s", err, out)
		}
		return nil
	})
	if err := errors.Join(err, <-killed); err != nil {
		return nil, err
	}

	select {
	case <-exited:
	case <-time.After(10 * time.Second):
		return nil, fmt.Errorf("%s was removed but is still running", old.Name)
	}

	r.c.Nodes[i], r.c.notJoined[0] = replacement, old
	return func() error { return nil }, os.RemoveAll(old.data)
}
