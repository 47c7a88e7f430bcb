// Package raftnet is the transport between nodes. It implements raft.Transport for every Raft group on a node
// (GroupTransport) and provides the RPCs that nodes use for everything else (Net.Call, Net.Fetch and Net.ConfirmTerms).
//
// # Connections
//
// A node opens up to four gRPC connections to each peer, so that large messages never delay heartbeats: one for log
// entries, one for control traffic (heartbeats, votes and term queries), one for unary calls, and one for snapshots and
// fetches. The first two each carry one long-lived stream, on which the requests of all groups are multiplexed and
// batched. In this package a "frame" is one request or response on such a stream; it is unrelated to a client's frame
// of commands. All connections use mutual TLS with the nodes' Ed25519 keys.
//
// # Invariants
//
//   - Only Raft's main loop changes Raft's state. The library's heartbeat fast path would change the term from another
//     goroutine (hashicorp/raft #695), so it is never called.
//   - A follower acknowledges entries only once they are on its disk, and a leader never advertises a commit index
//     beyond its own disk. The log may therefore sync asynchronously; see Durability.
//   - Requests that arrive on one stream from one replica reach Raft in order, except that heartbeats may overtake other requests.
//   - Nothing blocks forever: every request has a timeout, and every queue is bounded.
//
// # Writes, reads and splits
//
// The transport does not deduplicate. A request that fails may or may not have been delivered, and Raft resends entries
// as needed. A retried write takes effect once because package fsm recognizes the client's frame when it applies the log.
//
// Linearizable reads use a read index (section 6.4 of Ongaro's thesis, "Consensus: Bridging Theory and Practice").
// Before package node/shard serves a read, it checks through ConfirmTerms that a quorum is still in the leader's term.
// Responses are matched to requests by id, so a read is never confirmed by a term query that was sent before the read arrived.
// On an idle shard, the leader commits a no-op entry instead and does not call ConfirmTerms.
//
// A shard split needs no special support here. The new shard is another group, whose replicas register with Net.Group and
// share the existing streams. Requests for a replica that is not registered yet fail, and Raft retries them.
//
// # Goroutines and locking
//
// Net owns the goroutines started by Net.spawn, and Net.Close waits for them: one per outgoing stream (which in turn owns
// the stream's writer), one per pipeline, one on each side of a snapshot transfer, and one per peer being probed. The
// gRPC handler of an incoming stream owns a response writer and one worker per sending replica, and waits for them
// before it returns.
//
// Each mutex guards the fields declared after it. peer.mu may be held while acquiring Net.mu, never the reverse; the
// package's other mutexes are never held while acquiring another. No mutex is held while waiting for a response or for Raft.
// Config.Resolve, Config.ClusterID and Config.Lineage are used with peer.mu held.
//
// # Files
//
//   - net.go: configuration, lifecycle and unary calls.
//   - transport.go, pipeline.go, install.go: raft.Transport, pipelined appends and snapshot transfer.
//   - catchup.go, unreachable.go: workarounds that let a lagging or returning follower catch up promptly.
//   - peer.go, server.go: the sending and the receiving end of a stream. queue.go batches frames; codec.go encodes them.
//   - terms.go: term queries for reads, and sampling of peers' clocks.
//   - tls.go, auth.go, accepted.go, run.go: authentication, limits before authentication, and duplicate node detection.
//   - contact.go: failure detection.
//   - fetch.go, pacer.go: bulk transfer and its rate limit.
package raftnet
