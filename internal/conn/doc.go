// Package conn is the transport of the SDK. It finds the leader of each shard, batches operations into frames, and retries
// each frame until it has a response or times out. The SDK's data type packages build on it; applications use package client.
//
// # Exactly-once writes
//
// A Conn picks a random 16-byte client ID when it is created. For each shard, a batcher packs concurrent commands into frames
// and gives the frames consecutive sequence numbers. A frame's client ID, shard, sequence number and operations never change,
// no matter how often or to which node the frame is resent. The shard stores the results of a client's last 16 frames (the client's
// window) in its replicated state, so any leader recognizes a retry and returns the stored results instead of executing it
// again. This is the scheme of Ongaro, "Consensus: Bridging Theory and Practice", section 6.3. The client contributes the following:
//
//   - Each frame carries AckUpTo, the sequence number up to which the client will send no more retries. The shard may overwrite
//     only acknowledged results, so a batcher never runs a full window ahead of its oldest unfinished frame.
//   - The first leader that responds assigns the frame a deadline in shard time, and retries repeat that deadline. The shard
//     never executes a frame after its deadline, which is what allows it to forget idle clients. Before the client sends a frame
//     through a relay, it sets the deadline itself, from the shard time of a recent response.
//   - A frame tracks whether a leader may have received it. If such a frame times out, its commands fail with
//     ErrOutcomeUnknown. ErrUnavailable means that they were not executed.
//
// On the server, rpc/frames receives the frames, and fsm/execute.go and fsm/window.go execute and deduplicate them.
//
// # Reads
//
// Queries travel in frames of their own, without a sequence number, and are simply executed again when they are retried.
// Linearizability does not depend on the client's routing: only a shard's leader executes its queries, and a
// leader confirms its leadership before it reads (node/shard).
//
// # Routing and splits
//
// The routing table is an immutable snapshot built from the cluster maps of several nodes. It is refreshed periodically, before
// most retries, and when a node reports a change. A stale table adds latency but does not affect correctness. After a split, a frame is
// still retried at its original shard, because only that shard has the client window. The node then forwards the operations whose keys
// have moved. Responses carry the number of shards, which prompts the client to refresh its table.
//
// # Relays
//
// Frames, long polls and subscriptions follow a path to the leader, which is normally direct. If a connection fails or a response is
// overdue, the client probes the node. While the probe gets no response, the path leads to another node, the relay, which forwards
// to the leader. A frame is the same on every path, so the shard deduplicates its copies. The probe repeats every second, and its
// first response restores the direct path. With Config.NoDiscovery, the configured addresses are the only ones that the client dials,
// and so the relays for all other leaders. Such an address may be a load balancer, so it is dialed again if its node is unhealthy.
//
// # Goroutines and locking
//
// A Conn runs refreshLoop, watchNodes, reloadTLS if TLSFiles are set, one goroutine per batcher, a reader and a writer per
// stream, a probe per unreachable node, and short-lived goroutines for retries, map fetches and health checks. Close cancels them
// and waits for them.
//
// Conn, batcher, frame, operation and stream each have a mutex for the fields declared below it. A batcher makes the first
// attempt of a frame with batcher.mu held, so in the lock order batcher.mu comes before the other four mutexes, which are never nested.
// A stream invokes its callbacks without holding a lock. Conn.refreshing serializes map fetches and is acquired before Conn.mu.
//
// # Files
//
// An operation passes through operation.go, batcher.go, frame.go (retries) and stream.go, in that order. routes.go has the
// routing table, refresh.go keeps it current, and path.go chooses between the leader and a relay. Plain gRPC calls, which do not
// use frames, are in unary.go and hedge.go, and HTTP uploads and downloads in transfer.go.
package conn
