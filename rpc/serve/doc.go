// Package serve is the framework in which data types declare their operations, and the dispatcher that executes them. It
// sits between the transports (gRPC and REST in package rpc, the frames of SDKs in package rpc/frames) and package node,
// which replicates commands through Raft.
//
// # Declaring a data type
//
// A data type is a [Type]. Its Open function returns a [Service] with a list of [Op] values, from which gRPC methods, REST
// handlers, frame operations, authorization, auditing and metrics are all derived. Use the simplest constructor that fits:
//
//   - [Direct]: the request goes to the state machine of one shard unchanged.
//   - [Planned]: a function turns the request into a single [Step], which is one command or query for one shard.
//   - [Handled]: a function executes the request and may call any number of shards.
//   - [Stream] and [HTTP]: a gRPC stream, or a plain HTTP handler.
//
// docs/design/data-types.md walks through an example.
//
// # The path of a request
//
// A unary gRPC or REST request (a "plain call") enters through [Table.Call], which checks the operation's [Rule], runs the
// [Hook], reserves memory, checks the feature level and executes the operation. The operations of a frame enter through
// [Operations.Authorize] and a [Batch] instead: the Batch prepares one call per operation, package rpc/frames proposes all calls
// together, and the Batch converts the results into responses.
//
// # How a retried write takes effect once
//
// Deduplication happens in the replicated state machine (package fsm), so it survives restarts and leader changes. Every
// command travels in an fsm.Frame, which is identified by a client ID and a sequence number. When a shard executes a frame,
// it stores the results under that identity, atomically with the frame's effects. If the same identity arrives again, the
// shard returns this idempotency record instead of executing the frame. The job of this package is to give every attempt of
// a request the same identity:
//
//   - A direct or planned operation from an SDK is part of the SDK's own frame. The SDK retries with the same client ID
//     and sequence number, so nothing more is needed.
//   - A handled operation from an SDK may call other shards, so it has only a no-op placeholder in the SDK's frame. Its
//     commands are proposed as separate frames, whose client ID is a hash of the SDK's client ID, the shard, the sequence
//     number and the operation's position in the frame ([FrameCaller]).
//   - For a plain call with an Idempotency-Key header, the client ID is a hash of the key, which is scoped to the principal
//     ([IdempotencyKey]). The records are kept for the key's TTL. One exception: an essential command (see fsm.Op.IsEssential) that
//     a shard admits beyond its limit on records gets only the default retention (see fsm.Frame.Retention).
//   - A plain call without a key has no identity that outlasts the attempt. If the client sends it again, it is executed again
//     ([NonIdempotentCaller]).
//
// Direct and planned operations get all of this automatically, and so do writes through [Settings], [CatalogChange] and
// [ExecuteDirect]. For any other command that must not be repeated, a handler obtains a [Caller] from [CallerOf] or [StepCaller],
// and gives the command the same [CallID] on every attempt.
//
// # Idempotency keys
//
// Deduplicating commands is not enough for a handler that also reads: a retry may take another path than the first attempt, and a
// delayed first attempt may then send a command that the retry never sent. The dispatcher therefore keeps a record for each key, in
// the shard that the key hashes to, or in the catalog for an administrative change (once.go):
//
//  1. The first attempt stores a fingerprint of the request, so that reusing the key for another request fails with a conflict. It
//     then runs the handler and stores the response, including a rejection. Only then does it respond.
//  2. A retry returns the stored response. If there is none, the retry makes sure that the first attempt cannot store one, and takes over.
//  3. To take over, an attempt raises a fence in every group (see fsm.Fence). All commands of an attempt carry its fencing token,
//     however they are sent, so earlier attempts can no longer have an effect. It then runs the handler and stores the response.
//
// An operation that is declared with [Op.ReplaysCommands] skips the takeover whenever its handler has used a
// Caller, because the records of its commands already stop a delayed attempt. The fencing token does not follow
// Node.CallLeader to another node.
//
// Each gRPC method declares in its .proto file whether it is a read, or a write that cannot honor a key; see package options.
//
// # Reads
//
// Queries bypass the log and leave no idempotency record. Node.Query runs them on the shard's leader, which confirms its
// leadership with a quorum and waits until it has applied everything that was committed when the query arrived (package
// node/shard). This makes a read of one shard linearizable. A read of several shards, such as [List] or [EachShard], is not a
// consistent snapshot. [Settings] are read from a local cache, which can be stale unless Settings.CatchUp is called first.
//
// # Splits
//
// A shard can split at any time, so the node's topology may be stale. A shard that no longer owns the slots of a call returns
// fsm.Moved without executing the call. [Router] forwards such a call to the new owner if it came from Node.Do or Node.Query,
// or is the only call in a frame with a one-shot client ID (an ID hashed from one request; see fsm.OneShotClientID). Operations in an
// SDK's frame are forwarded by package rpc/frames instead.
//
// A retry finds its result even if the first attempt was executed before the split: the records of one-shot clients are
// copied to both resulting shards, and those of an SDK's own frames stay in the original shard, where the SDK retries. The helpers in
// shards.go cover every slot even if shards split while they run. The split itself is in packages node and fsm.
//
// # Concurrency
//
// The package has no background workers. An operation runs on the goroutine of its transport, and the helpers that fan out
// over shards wait for the goroutines that they start. A [Table] is built during startup and is read-only afterwards.
// [Settings] publish immutable snapshots through an atomic pointer. The mutexes of the package (Table.addMu, Settings.mu,
// attempt.mu and warnings.mu) are never nested.
//
// # Files
//
//   - Declarations: type.go, op.go, rule.go (authorization), audit.go, options.go (flags and ports), types.go (lists of types).
//   - Dispatch: table.go (plain calls), steps.go (frames), stream.go, local.go (in-process calls), hook.go, memory.go.
//   - Idempotency: caller.go, key.go (headers and attempts), once.go (the protocol), response.go (stored responses).
//   - Access to the cluster: node.go, router.go, shards.go, list.go, catalog.go, settings.go.
//   - Errors: errors.go.
package serve
