// Package fsm is the replicated state machine of one shard. It applies committed Raft log entries to the shard's state
// and returns their results. Package node/shard connects it to Raft and to clients, and package storage persists the
// state.
//
// A log entry ([Entry]) carries a timestamp and a list of frames. A [Frame] is a list of commands from one client, and
// each command ([Call]) is dispatched through the [Registry] to the data type ([Type]) that implements it. The data types
// are in the folders under fsm/types. They access their rows through a [Tx] in commands and through a [View] in queries.
//
// # Determinism
//
// Every replica must compute the same state from the same log. Neither this package nor the data types may read a clock,
// use random numbers or the network, or depend on the iteration order of a map; purity_test.go in the repository's root
// checks this. The only clock is shard time, which comes from the timestamps in the log. Caches, memory budgets and the
// timing of flushes differ between replicas, so they must never influence a result.
//
// # Invariants
//
// Comments in the code refer to these invariants by number:
//
//	I1  Applying the same entries to equal states gives equal states and equal outcomes, byte for byte, however the
//	    entries are grouped into calls of Apply.
//	I2  Shard time is monotonic: it is max(previous time, entry's timestamp). The only exception is in rewind.go.
//	I3  The applied index is written in the same batch as the effects of the entry. Apply ignores entries at or below it.
//	I4  A frame of a client takes effect at most once: it is executed, replayed from the client's window, or rejected.
//	I5  A client's window (its record) is kept until the deadlines of all its frames have passed, so that a late duplicate is either
//	    found in the window or rejected because of its deadline.
//	I6  Every row that expires has an entry in the expiry index at or before its expiration time.
//
// # How a retried write takes effect once
//
// A client that gets no response sends the same frame again, with the same client id and sequence number (package
// internal/conn), so the log may contain a frame more than once. The machine deduplicates frames when it applies them.
// For each client it stores a window with the results of the last [MaxWindow] frames. If a frame is in the window, the
// machine returns the stored results and executes nothing. Windows are replicated state and are written atomically with
// the effects of the commands, so deduplication survives restarts, leader changes and snapshots.
//
// A window cannot be kept forever, so every frame of a client has a deadline, and the window is deleted only after all of those
// deadlines have passed (I5). A request with an idempotency key uses the same mechanism: package rpc/serve derives a one-shot
// client id from the key (see [OneShotClientID]), and the window of that single-request client is the idempotency record.
//
// # Why a read is linearizable
//
// Queries do not enter the log. Package node/shard first confirms that the node is still the leader and waits until the
// machine has applied the read index. This package then runs the query on a state that includes every applied entry,
// although recent changes may exist only in memory. Point queries read through the row cache and the pending batch
// ([Machine.Query]). Other queries read a view of the store ([Registry.Scan]), after a flush if [Machine.NeedsFlush]
// reports that the store is missing a relevant change.
//
// # What happens in a split
//
// Package node proposes a [Split] entry, so all replicas split at the same log index. The machine flushes its changes and
// asks the store to divide the rows atomically, as [Registry.Divide] directs (storage/split.go). The parent keeps the
// lower slots and the new child shard gets the upper slots. From then on, a call for a slot that the shard no longer owns
// returns [Moved] and has no effect, so the sender can route it to the new owner.
//
// Exactly-once execution holds across a split. The window of an ordinary client stays in the parent, where the client
// retries until it gets either the stored results or Moved. The windows of one-shot clients are copied to both shards,
// because the retry of such a request is routed by its key and may arrive at either.
//
// # Concurrency
//
// The package starts no goroutines and has no mutexes. The owner of a [Machine] serializes the calls to it, except for
// the few methods that read atomically published values. A Registry is immutable and safe for concurrent use.
//
// # Files
//
//   - machine.go: the apply loop and flushing. entry.go, outcome.go and error.go: log entries, results and errors.
//   - execute.go and window.go: exactly-once execution. shares.go: limits on the number of client records.
//   - type.go, tx.go and registry.go: the interface to data types, and the key layout. scan.go: queries on the store.
//   - slots.go and split.go: slot ownership and splits. expiry.go: the expiry index.
//   - rowcache.go, preload.go and memory.go: the write-back row cache and its budget.
//   - restore.go, clear.go and load.go: restoring a backup. recovery.go: log indexes after a loss of quorum.
//   - fault.go and block.go: entries that cannot be applied. checksum.go: consistency checks between replicas.
//   - essential.go: nearly full disks. outage.go: leases after a period without a leader. rewind.go: setting shard time
//     back.
//
// This package and its subfolders are not a public API and change without notice. Use package client.
package fsm
