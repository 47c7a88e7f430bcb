// Package raftlog stores the Raft logs and votes of many Raft groups in one Store, a Pebble database, so that the groups share one
// write-ahead log (WAL) and one fsync. A node has one Store for its shards and another for the catalog. The package also
// defines the Log and Provider interfaces, which package bolt implements with a file per group.
//
// # Write path
//
// StoreLogs appends a batch to the WAL without syncing it. One goroutine, the syncer, syncs the WAL on behalf of all
// groups (group commit). By default StoreLogs waits for that sync. After Log.DeferSyncs it returns early for command entries,
// and the caller must consult Durability before it acknowledges or applies them. Values in Raft's stable store (the term and
// the vote) are synced before Set returns. The exception is a vote's term, which is only staged in memory and then written
// atomically with the vote's candidate. A failed write or sync exits the process, because the on-disk state is then unknown.
//
// The log is what makes an acknowledged write durable. The state database (package storage) does not sync its commits, and
// must be synced before entries are compacted away.
//
// # Concurrency
//
// A Store owns the sync goroutine and, while a spare (the zero-filled file for the next WAL) is being written, a second
// goroutine. Close waits for both. Within a group, stableMu is acquired before mu. The syncer's mutex is acquired last, and
// is never held during I/O or while a callback runs.
//
// # Files
//
//   - raftlog.go: the interfaces, and opening and closing a Store.
//   - group.go, entry.go, cache.go: the log of one group, the entry format, and the cache of recent entries.
//   - sync.go, deferred.go: group commit, and tracking which entries are durable.
//   - prewrite.go: zero-filled WAL files, which are faster to sync.
//   - verify.go: distinguishing WAL corruption from a torn write at startup.
package raftlog
