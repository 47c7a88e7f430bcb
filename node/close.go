package node

import (
	"context"
	"errors"
	"sync"
)

// HandOver transfers the leadership of all groups to other nodes, as far as possible before ctx ends.
func (n *Node) HandOver(ctx context.Context) {
	var moving sync.WaitGroup
	for _, m := range n.members() {
		moving.Go(func() { m.HandOver(ctx) })
	}
	moving.Wait()
}

// Close hands over leadership, stops everything and closes the files.
func (n *Node) Close() error {
	n.once.Do(func() { n.err = n.close() })
	return n.err
}

func (n *Node) close() error {
	n.stop()
	if n.gateway != nil {
		n.gateway.close()
	}
	n.loop.Wait()

	n.replicaLocks.wait() // after this no replica is opened
	if n.reading != nil {
		n.reading <- struct{}{} // nor is the topology read
		<-n.reading
	}

	var errs []error
	var closing sync.WaitGroup
	var mu sync.Mutex
	for _, m := range n.members() {
		closing.Go(func() {
			err := m.Group.Close()
			mu.Lock()
			errs = append(errs, err)
			mu.Unlock()
		})
	}
	closing.Wait()

	if n.peers != nil {
		n.peers.Stop()
	}
	if n.confirmer != nil {
		n.confirmer.close()
	}
	if n.net != nil {
		n.net.Close()
	}
	if n.gossip != nil {
		errs = append(errs, n.gossip.Close())
	}
	n.work.Wait()

	n.replicaLocks.wait()
	for _, m := range n.members() {
		errs = append(errs, m.log.Close())
	}

	if n.logs != nil {
		errs = append(errs, n.logs.Close())
	}
	if n.catLogs != nil {
		errs = append(errs, n.catLogs.Close())
	}
	if n.state != nil {
		errs = append(errs, n.state.Close())
	}

	return errors.Join(errs...)
}
