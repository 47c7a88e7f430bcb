package node

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/datadir"
)

// enter makes the node a member of a cluster: of the one that its directory belongs to, of a new one, or of the one
// that it was told to join.
func (n *Node) enter(ctx context.Context) error {
	switch {
	case n.ClusterID() != "":
		other, err := n.checkJoin()
		if err != nil {
			return err
		}

		if err := n.openGroup(catalogGroup, 1, false); err != nil {
			return err
		}

		n.readTopology()
		if other != "" {
			if err := n.refuseOtherCluster(other); err != nil {
				return err
			}
		}

		if n.topology.Load() == nil && (n.cfg.Bootstrap || n.cfg.Founder) && clusterid.Parse(n.ClusterID()).Recoveries == 0 {
			// The process ended between the two steps of a bootstrap.
			if err := n.makeCluster(ctx); err != nil {
				return err
			}
		}
		n.work.Go(n.register)
	case n.cfg.Bootstrap:
		return n.bootstrap(ctx)
	default:
		id, err := n.join(ctx)
		if errors.Is(err, errAllNew) {
			if err := n.keepSecret(cmp.Or(n.secret, datadir.NewSecret())); err != nil {
				return err
			}
			return n.bootstrap(ctx)
		}

		if err != nil {
			return err
		}

		// The group comes first here, too: a node whose identity names a cluster must have a log.
		if err := n.openGroup(catalogGroup, 1, false); err != nil {
			return err
		}
		if err := n.setIdentity(id); err != nil {
			return err
		}
		if n.cfg.HoldUpgrade { // the node has joined with its own level, because it did not know the cluster's
			n.work.Go(n.register)
		}
	}

	n.wake()
	return nil
}

// bootstrap creates a cluster with this node as its only member.
func (n *Node) bootstrap(ctx context.Context) error {
	// The group comes first. If the process stops before the identity is saved, the next start finds the group and
	// continues. In the other order it would wait for a group that does not exist.
	if err := n.openGroup(catalogGroup, 1, true); err != nil {
		return err
	}
	if err := n.setIdentity(datadir.NewID()); err != nil {
		return err
	}
	if err := n.makeCluster(ctx); err != nil {
		return err
	}

	n.wake()
	return nil
}

func (n *Node) setIdentity(clusterID string) error {
	if err := n.dir.SetClusterID(clusterID); err != nil {
		return err
	}

	n.setCluster(clusterID)

	// When many nodes join at once, gossip can be slow. The data is set anyway, and others get it with the next exchange.
	if err := n.gossip.SetMeta(n.meta()); err != nil {
		n.log.Warn("gossip has not announced this node's cluster yet", "error", err)
	}
	return nil
}

// record returns this node's entry in the catalog.
func (n *Node) record() catalog.Node {
	return catalog.Node{
		ID: n.ID(), Name: n.cfg.Name, GRPC: n.cfg.GRPC, HTTP: n.cfg.HTTP, Peer: n.cfg.PeerAddr,
		Gossip: n.gossip.Addr(), Zone: n.cfg.Zone, State: catalog.Active, Level: fsm.Level,
		Key: n.dir.PublicKey(),
	}
}

// awaitFirstElection waits until the catalog has a leader, or should have one. With a long heartbeat timeout, that takes longer
// than a command may wait.
func (n *Node) awaitFirstElection(ctx context.Context) {
	// Raft starts an election after a little more than two timeouts at the latest.
	ctx, cancel := context.WithTimeout(ctx, 3*n.heartbeat())
	defer cancel()

	for sleep.For(ctx, retryMin) == nil {
		if _, _, ok := n.Leader(catalogGroup); ok {
			return
		}
	}
}

func (n *Node) makeCluster(ctx context.Context) error {
	n.awaitFirstElection(ctx)
	call := catalog.Call(catalog.OpBootstrap, catalog.Bootstrap{
		ClusterID: n.ClusterID(), Shards: n.cfg.Shards, Replicas: n.cfg.Replicas, Node: n.record(),
	})
	if _, err := n.command(ctx, call); err != nil {
		return fmt.Errorf("create the cluster: %w", err)
	}

	n.log.Info("created a cluster", "cluster", n.ClusterID(), "shards", n.cfg.Shards)
	n.readTopology()
	return nil
}

// command executes one catalog command and returns its answer.
func (n *Node) command(ctx context.Context, call fsm.Call) ([]byte, error) {
	out, err := n.gateway.do(ctx, catalogGroup, []fsm.Call{call})
	if err != nil {
		return nil, err
	}

	if err := out.Results[0].Err(); err != nil {
		return nil, err
	}
	return out.Results[0].Body, nil
}

// register updates this node's addresses and feature level in the catalog if they have changed with a restart.
func (n *Node) register() {
	for {
		if t := n.topology.Load(); t != nil {
			known, ok := t.Node(n.ID())
			mine := n.record()
			mine.State = known.State
			mine.Joined = known.Joined
			mine.NoLeaders = known.NoLeaders

			if n.cfg.HoldUpgrade {
				mine.Level = t.Level()
			}
			if ok && known == mine {
				return
			}

			ctx, cancel := context.WithTimeout(n.ctx, 10*time.Second)
			_, err := n.command(ctx, catalog.Call(catalog.OpPutNode, mine))
			cancel()
			if err == nil {
				return
			}
			n.log.Info("could not update this node's addresses in the catalog, trying again", "error", err)
		}

		if sleep.Jittered(n.ctx, joinRetry) != nil {
			return
		}
	}
}
