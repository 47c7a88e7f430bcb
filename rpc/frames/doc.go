// Package frames is the server side of the SDK's streams; internal/conn is the client side. A stream carries frames. A frame
// holds either commands or queries, from one client and for one shard, and only that shard's leader executes it. Another node
// rejects it, unless the client asks that node to relay it; see relay.go.
//
// # Commands
//
// The stream's reader validates a frame, applies admission control and has each operation's data type turn it into a call for
// the state machine (rpc/serve). It proposes all calls as one fsm.Frame (node/shard) and continues reading without waiting. When the
// entry has been applied, a callback turns the results into a response. It sends a small response itself if that cannot block (send.go),
// and otherwise queues it for the stream's writer.
//
// This package keeps no record of past frames. It treats a retry like a first attempt, and the state machine recognizes the
// client ID and sequence number and returns the stored results (fsm/execute.go). That works on any leader, as long as this package follows
// these rules:
//
//   - Operation i is always call i. An operation that is rejected, or has nothing to do in this shard, becomes a no-op call,
//     so stored results line up with a retry even if permissions or settings have changed in between.
//   - A frame without a deadline gets one in shard time. The response carries it, and the SDK repeats it in its retries.
//   - An expired frame is still proposed, because only the shard knows whether an earlier attempt was executed.
//   - A failure after the proposal may have been committed is reported as REASON_UNKNOWN_OUTCOME, and the SDK retries.
//
// # Queries
//
// A frame of queries bypasses the log. The leader check in handleFrame only redirects clients early. What makes the read
// linearizable is Replica.Query, which confirms leadership and waits for the read index to be applied (node/shard/reader.go).
//
// # Splits
//
// After a split, clients with stale routes still send operations to the parent shard, which returns fsm.Moved for the keys that
// it no longer owns. This node then forwards those operations to the new owner, again exactly once; see forward.go.
//
// # Goroutines and locking
//
// Each stream has a reader and a writer goroutine, which Server.Wait waits for. A small frame of point lookups is completed in the
// shard's callback. Each other frame of queries and each relayed frame runs on a goroutine of its own. The reader waits for all of these.
// The outcome of any other frame of commands is handled in the shard's callback,
// which must not block, so any remaining work moves to a goroutine that is bounded by serve.RequestTimeout (completeAsync). A
// frame's work and reply structs belong to one of these goroutines at a time and need no lock. The owner may fan out to more
// goroutines, which work on disjoint operations, and waits for them. stream.mu guards the queue of responses, and is acquired before
// the memory budget's lock.
//
// # Files
//
// stream.go reads and writes a stream, frame.go takes a frame from validation to response, query.go does the same for queries, and op.go for
// a single operation. memory.go implements backpressure, and work.go the pools for per-frame state.
package frames
