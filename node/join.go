package node

import (
	"cmp"
	"context"
	"crypto/hmac"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/protocol/clusterid"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/gossip"
	"github.com/holdfastdb/holdfast/node/raftnet"
)

const (
	// joinRetry is the interval between attempts to join.
	joinRetry = time.Second
	// checkJoinTime is how long a restart waits to learn which cluster the nodes at --join belong to.
	checkJoinTime = time.Second
	// joinTimeout limits one join request, and one update of the node's catalog record.
	joinTimeout = 10 * time.Second
)

// errAllNew means that no cluster exists yet, so the node with Config.MayBootstrap should stop trying to join and create one.
var errAllNew = errors.New("no node belongs to a cluster")

// joiner makes a starting node a member of a cluster. Open calls enter once; only register may continue in the background.
type joiner struct {
	ctx       context.Context // the node's lifetime
	log       *slog.Logger
	self      string // node ID
	publicKey string
	cfg       *Config // read-only

	identity interface {
		clusterID() string
		setClusterID(string)
		joinSecret() string
		setSecret(string) error
	}
	gossip interface {
		Addr() string
		Join(addrs []string) error
		Members() []gossip.Member
		SetMeta(gossip.Meta) error
	}
	meta            func() gossip.Meta
	storeClusterID  func(string) error
	openCatalog     func(bootstrap bool) error
	command         func(context.Context, fsm.Call) ([]byte, error) // a catalog command
	topology        topologyFunc
	refreshTopology func() (changed bool)
	leader          leaderFunc
	keyOf           func(nodeID string) (key string, member bool)
	call            callFunc
	spawn           func(func()) // starts a goroutine that ends before the storage closes
	wake            func()       // wakes the reconciler
}

// enter makes the node a member of the cluster that its data directory belongs to, of a new cluster, or of the one at Config.Join.
func (j *joiner) enter(ctx context.Context) error {
	switch {
	case j.identity.clusterID() != "":
		return j.rejoin(ctx)
	case j.cfg.Bootstrap:
		return j.bootstrap(ctx)
	default:
		return j.joinOrBootstrap(ctx)
	}
}

// rejoin restarts a node that already belongs to a cluster.
func (j *joiner) rejoin(ctx context.Context) error {
	otherCluster, err := j.checkJoin()
	if err != nil {
		return err
	}

	if err := j.openCatalog(false); err != nil {
		return err
	}
	j.refreshTopology()

	if otherCluster != "" {
		if err := j.rejectOtherCluster(otherCluster); err != nil {
			return err
		}
	}

	// A crash between the two steps of a bootstrap leaves a cluster ID but an empty catalog.
	mayCreate := j.cfg.Bootstrap || j.cfg.MayBootstrap
	recovered := clusterid.Parse(j.identity.clusterID()).Recoveries != 0
	if j.topology() == nil && mayCreate && !recovered {
		if err := j.createCluster(ctx); err != nil {
			return err
		}
	}

	j.spawn(j.register)
	j.wake()
	return nil
}

// joinOrBootstrap joins the cluster at Config.Join. If none of those nodes belongs to a cluster and Config.MayBootstrap is set, it creates
// the cluster instead.
func (j *joiner) joinOrBootstrap(ctx context.Context) error {
	clusterID, err := j.join(ctx)
	if errors.Is(err, errAllNew) {
		if err := j.identity.setSecret(cmp.Or(j.identity.joinSecret(), datadir.NewJoinSecret())); err != nil {
			return err
		}
		return j.bootstrap(ctx)
	}
	if err != nil {
		return err
	}

	// As in bootstrap, open the catalog group first: a data directory that stores a cluster ID must have a catalog log.
	if err := j.openCatalog(false); err != nil {
		return err
	}
	if err := j.adoptCluster(clusterID); err != nil {
		return err
	}

	// The node joined with its own feature level, because it did not know the cluster's yet.
	if j.cfg.HoldUpgrade {
		j.spawn(j.register)
	}

	j.wake()
	return nil
}

// bootstrap creates a cluster with this node as its only member.
func (j *joiner) bootstrap(ctx context.Context) error {
	// Create the group before storing the cluster ID. After a crash in between, the next start finds the group and continues. In
	// the opposite order it would wait for a group that does not exist.
	if err := j.openCatalog(true); err != nil {
		return err
	}
	if err := j.adoptCluster(datadir.NewID()); err != nil {
		return err
	}
	if err := j.createCluster(ctx); err != nil {
		return err
	}

	j.wake()
	return nil
}

// adoptCluster persists the cluster ID and announces it in gossip.
func (j *joiner) adoptCluster(clusterID string) error {
	if err := j.storeClusterID(clusterID); err != nil {
		return err
	}

	j.identity.setClusterID(clusterID)

	// Gossip can time out when many nodes join at once. The metadata is set regardless, and spreads with the next exchange.
	if err := j.gossip.SetMeta(j.meta()); err != nil {
		j.log.Warn("gossip has not announced this node's cluster yet", "error", err)
	}
	return nil
}

// record builds the catalog.Node that describes this node.
func (j *joiner) record() catalog.Node {
	return catalog.Node{
		ID: j.self, Name: j.cfg.Name, GRPC: j.cfg.GRPC, HTTP: j.cfg.HTTP, Peer: j.cfg.PeerAddr,
		Gossip: j.gossip.Addr(), Zone: j.cfg.Zone, State: catalog.Active, Level: fsm.Level,
		Key: j.publicKey,
	}
}

// awaitFirstElection waits until the catalog has a leader, or should have one by now. With a long heartbeat timeout, the first election
// takes longer than a command's deadline.
func (j *joiner) awaitFirstElection(ctx context.Context) {
	// Raft starts an election within slightly more than two heartbeat timeouts.
	ctx, cancel := context.WithTimeout(ctx, 3*j.cfg.heartbeat())
	defer cancel()

	for sleep.For(ctx, retryMin) == nil {
		if _, _, ok := j.leader(catalogGroup); ok {
			return
		}
	}
}

// createCluster writes the initial catalog.
func (j *joiner) createCluster(ctx context.Context) error {
	j.awaitFirstElection(ctx)
	call := catalog.Call(catalog.OpBootstrap, catalog.Bootstrap{
		ClusterID: j.identity.clusterID(), Shards: j.cfg.Shards, Replicas: j.cfg.Replicas, Node: j.record(),
	})
	if _, err := j.command(ctx, call); err != nil {
		return fmt.Errorf("create the cluster: %w", err)
	}

	j.log.Info("created a cluster", "cluster", j.identity.clusterID(), "shards", j.cfg.Shards)
	j.refreshTopology()
	return nil
}

// register updates this node's addresses and feature level in the catalog if a restart has changed them. It retries until it succeeds
// or the node stops.
func (j *joiner) register() {
	for {
		if t := j.topology(); t != nil {
			known, ok := t.Node(j.self)
			mine := j.record()
			mine.State = known.State
			mine.Joined = known.Joined
			mine.NoLeaders = known.NoLeaders

			if j.cfg.HoldUpgrade {
				mine.Level = t.Level()
			}
			if ok && known == mine {
				return
			}

			ctx, cancel := context.WithTimeout(j.ctx, joinTimeout)
			_, err := j.command(ctx, catalog.Call(catalog.OpPutNode, mine))
			cancel()
			if err == nil {
				return
			}
			j.log.Info("could not update this node's addresses in the catalog, trying again", "error", err)
		}

		if sleep.Jittered(j.ctx, joinRetry) != nil {
			return
		}
	}
}

// allNew reports whether a distinct node responds at each address of Config.Join, and none belongs to a cluster. A majority is not
// enough, because an unreachable node may have the last copy of the data.
func (j *joiner) allNew() bool {
	for _, addr := range j.cfg.Join {
		if j.gossip.Join([]string{addr}) != nil {
			return false
		}
	}

	alive := 0
	for _, m := range j.gossip.Members() {
		if m.Meta.ClusterID != "" {
			return false
		}
		if m.Alive {
			alive++
		}
	}

	return alive >= len(j.cfg.Join)
}

// join asks the members that gossip finds until one admits this node, and returns their cluster's ID.
func (j *joiner) join(ctx context.Context) (clusterID string, err error) {
	lastLogged := ""
	for {
		err := j.gossip.Join(j.cfg.Join)
		if err == nil {
			var id string
			if id, err = j.askToJoin(ctx); err == nil {
				return id, nil
			}
			if j.cfg.MayBootstrap && j.allNew() {
				return "", errAllNew
			}
		}

		if j.cfg.OnWaiting != nil {
			j.cfg.OnWaiting(err)
		}

		if reason := err.Error(); reason != lastLogged {
			j.log.Info("waiting to join the cluster", "join", j.cfg.Join, "error", err)
			lastLogged = reason
		}

		if stop := sleep.Jittered(ctx, joinRetry); stop != nil {
			return "", fmt.Errorf("join: %w", errors.Join(err, stop))
		}
	}
}

// checkJoin returns an error if the nodes at --join have recovered the cluster without this node. If they belong to an unrelated
// cluster, it returns that cluster's ID. It waits for at most checkJoinTime, so unreachable nodes do not block a restart.
func (j *joiner) checkJoin() (otherCluster string, _ error) {
	if len(j.cfg.Join) == 0 {
		return "", nil
	}

	joined := make(chan error, 1)
	j.spawn(func() { joined <- j.gossip.Join(j.cfg.Join) })

	select {
	case err := <-joined:
		var foreign *gossip.ClusterMismatchError
		switch {
		case !errors.As(err, &foreign), clusterid.Replaces(j.identity.clusterID(), foreign.ClusterID):
		// The nodes are unreachable, in this cluster, or in the cluster that this one was recovered from.
		case clusterid.Replaces(foreign.ClusterID, j.identity.clusterID()):
			return "", fmt.Errorf("the cluster was recovered, but data directory %s was not: if the plan has this node as a survivor, "+
				"run holdfast cluster recover here too; otherwise join with a new --data directory", j.cfg.Dir)
		default:
			return foreign.ClusterID, nil
		}
	case <-time.After(checkJoinTime):
	}

	return "", nil
}

// rejectOtherCluster returns an error if the only node of a cluster is told to join a different cluster. If the cluster has other
// members, the node keeps running: they need it, and the node at --join may be one of them that has lost its data.
func (j *joiner) rejectOtherCluster(other string) error {
	if len(otherMembers(j.topology(), j.self)) > 0 {
		j.log.Warn("the nodes at --join belong to another cluster: this node stays in its own", "join", j.cfg.Join, "other_cluster", other)
		return nil
	}

	return fmt.Errorf("data directory %s belongs to cluster %s, but the nodes at --join %v belong to cluster %s: "+
		"omit --join to start the node in its own cluster, or join the other one with a new --data directory",
		j.cfg.Dir, j.identity.clusterID(), j.cfg.Join, other)
}

// askToJoin asks each live member in turn. If none admits this node, it prefers an error that gives a reason over a network error.
func (j *joiner) askToJoin(ctx context.Context) (string, error) {
	err := errors.New("no member of a cluster responds at these addresses")
	haveReason := false
	for _, m := range j.gossip.Members() {
		if m.Meta.ClusterID == "" || m.NodeID == j.self || !m.Alive {
			continue
		}

		id, askErr := j.askMember(ctx, m.NodeID)
		if askErr == nil {
			return id, nil
		}
		if !haveReason {
			err = askErr
			haveReason = !errors.Is(askErr, raftnet.ErrUnreachable)
		}
	}

	return "", err
}

// askMember sends a join request to one member, and verifies that the member knows the join secret too.
func (j *joiner) askMember(ctx context.Context, member string) (clusterID string, err error) {
	ctx, cancel := context.WithTimeout(ctx, joinTimeout)
	defer cancel()

	key, _ := j.keyOf(member)
	req := joinRequest{Node: j.record(), Unnamed: j.cfg.NameIsDefault}
	if j.identity.joinSecret() != "" {
		req.Proof = joinProof(j.identity.joinSecret(), proofOfRequest, j.publicKey, key)
	}

	request, err := json.Marshal(req)
	if err != nil {
		return "", fmt.Errorf("join: %w", err)
	}

	body, err := j.call(ctx, member, callJoin, request)
	if errors.Is(err, raftnet.ErrRejected) {
		return "", fmt.Errorf("%w: to join from another machine or a cluster that needs credentials, "+
			"pass the cluster's join secret with --join-secret-file", err)
	}
	if err != nil {
		return "", err
	}

	var resp joinResponse
	if err := json.Unmarshal(body, &resp); err != nil {
		return "", fmt.Errorf("join: response of node %s: %w", member, err)
	}

	switch {
	case j.identity.joinSecret() == "":
		return resp.Cluster.ID, j.identity.setSecret(resp.Secret)
	case !hmac.Equal(resp.Proof, joinProof(j.identity.joinSecret(), proofOfResponse, j.publicKey, key)):
		return "", fmt.Errorf("join: node %s does not know the join secret", member)
	}

	return resp.Cluster.ID, j.identity.setSecret(j.identity.joinSecret())
}
