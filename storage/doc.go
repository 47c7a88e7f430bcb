// Package storage implements the state database of a node: a single Pebble database that holds the rows of all the
// node's replicas. Every key is prefixed with its 3-byte Raft group ID, so each Shard owns a contiguous key range.
// State machines (package fsm) use a Shard through the interfaces of package kv. The Raft logs are stored separately,
// by package raftlog.
//
// # Durability
//
// Commits are not synced, because the Raft log is the durable copy. After a crash the database contains a prefix of all
// commits, and the remaining Raft entries are replayed from the log. Engine.Sync must therefore be called before a log is
// truncated. Package fsm commits the applied index and the idempotency records in the same atomic batch as the rows
// that a write changed, so neither a replay nor a client's retry can apply the write twice.
//
// # Reads
//
// A Batch reads its own writes and those of its predecessor. A View is a point-in-time snapshot that contains only
// completed commits. Commits run in the background, so a caller that needs a view of everything committed so far calls
// Shard.WaitForCommits first. Package node/shard decides which entries a linearizable read must include.
//
// # Splits
//
// Shard.Split commits one small, synced batch, after which the parent and the child are both usable. The rows are then
// moved to the child's key range in the background. See split.go for the algorithm, and fsm/split.go for the caller.
//
// # Concurrency
//
// Engine and Shard are safe for concurrent use. A Batch, View or Install belongs to one goroutine at a time. The
// package starts three kinds of goroutine: one per commit, one per row move, and watchBlobs. The next batch waits for a commit's
// goroutine, and Engine.Close waits for the others. Readers take none of this package's locks. While rows are being moved, a per-move
// semaphore serializes the writes to both shards.
//
// # Files
//
//   - engine.go: opening and closing the database; Shard.
//   - batch.go: batches, views and their iterators.
//   - split.go, splitread.go: writing and reading during a split.
//   - snapshot.go: exporting and installing Raft snapshots.
//   - space.go: operating on a nearly full disk, and purging deleted data.
//   - large.go: value separation (Pebble's blob files).
//
// This package and its subpackages are not a public API and may change without notice. Use package client.
package storage
