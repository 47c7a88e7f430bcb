// Package node runs one Holdfast server. It opens the storage, the peer transport and the Raft groups that the catalog
// assigns to it, and forwards each request to the node that leads the request's group.
//
// This package and its subfolders are not an API: they change without notice. Use package client.
//
// # Structure
//
// Node is a thin container: it owns the components below, connects them (wire.go) and exposes their methods. Each component has its
// own state and is given the functions that it needs from the others; none refers to the Node.
//
//	stores          stores.go      the state database and the Raft logs
//	identity        identity.go    cluster ID and join secret; stops a node that runs on the wrong data directory
//	topologyCache   topology.go    the local copy of the cluster's nodes and shards
//	replicaSet      replicas.go    opens and deletes this node's replicas
//	gateway         gateway.go     batches commands into frames under this node's client ID
//	router          router.go      sends frames and queries to the leader, with retries (also leader.go, relay.go)
//	confirmer       confirm.go     confirms leadership with a quorum, for linearizable reads
//	messenger       messenger.go   other calls to peers
//	catalogClient   catalog.go     reads and changes the catalog
//	membership      membership.go  which members are alive, and which groups have a quorum
//	joiner          join.go        joins or creates a cluster; admission (admit.go) handles join requests on existing members
//	reconciler      reconcile.go   brings replicas and Raft configurations in line with the catalog
//	leaderBalancer  leadership.go  chooses leaders and transfers leadership
//	splitter        split.go       splits on request; autoSplitter (autosplit.go) splits by size and load
//	clockMonitor    clock.go       detects clock skew
//	spaceMonitor    space.go       tracks free disk space; diskWatch (disk.go) detects a stalled disk
//	readiness       readiness.go   the readiness checks
//
// # Why a retried write takes effect once
//
// A frame is a batch of commands, identified by a client ID and a sequence number. SDKs assign both to their own frames
// (internal/conn, rpc/frames). Package rpc/serve derives them from a request's idempotency key, or from an operation of an
// SDK's frame. For all other commands, the gateway assigns them. That deduplicates this node's own retries, but not the client's.
//
// The router resends the same frame until it has a result, its context ends, or the error is final (overload, a full disk, or
// a feature level that the cluster has not reached). After an unknown outcome, it resends only frames that have a client ID.
// The leader's replica (node/shard) appends the frame to the log, and package fsm returns the recorded result for a sequence
// number that it has already executed.
//
// # Why a read is linearizable
//
// The router sends queries only to the leader. Before the leader responds, node/shard has the confirmer check that a quorum of
// the voters is still in the leader's term. The confirmer uses only term checks that it sent after the query arrived, so a deposed
// leader cannot serve stale data. This is the read index method of section 6.4 of Ongaro's Raft dissertation. On an idle shard, the
// leader commits a no-op entry instead of checking the term, which also proves that it still leads.
//
// # What happens in a split
//
//  1. The splitter or the autoSplitter records the split in the catalog, which assigns the child's ID.
//  2. The reconciler on the parent's leader proposes a split entry to the parent's log.
//  3. Each replica applies the entry (fsm, storage), which assigns the upper half of the slots to a child on the same node.
//     Storage moves the rows lazily. The replicaSet opens the child, and the topologyCache routes requests to it before the
//     catalog lists it.
//  4. The reconciler on the child's leader records in the catalog that the split has finished.
//
// # Goroutines and locks
//
// Open starts the background goroutines, and Close cancels Node.ctx and waits for them. Those in Node.loop (reconciler,
// autoSplitter, catalog watchers) use replicas, so Close waits for them before it closes any replica. Those in Node.work end before
// the storage closes. The gateway and the confirmer own their goroutines. The goroutine that opens the child of a split holds the
// child's group lock, for which Close also waits.
//
// Each component's mutex guards only its own fields. Group locks and topologyCache.refreshing must be acquired before replicaSet.mu
// and topologyCache.mu. The gateway reads shard time while it holds its mutex, so gateway.mu comes before replicaSet.mu and router.mu.
package node
