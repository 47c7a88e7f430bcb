// Package shard runs this node's replica of one Raft group, either a shard or the catalog. It connects hashicorp/raft to
// the state machine (package fsm), the disk (package storage) and the network (package node/raftnet). Package node opens
// one [Group] per replica and routes requests to the leader.
//
// # Writes
//
// [Group.ProposeAsync] puts a frame into a queue. The proposer packs the queued frames into one log entry, stamps the entry
// with the leader's time and passes it to Raft. Once the entry is committed and on the local disk, each replica applies it,
// and the leader passes each frame's outcome to its callback.
//
// This package does not deduplicate writes. It supports exactly-once execution by classifying failures:
// fsm.ErrOutcomeUnknown means that the frame may be in the log, and any other error means that this attempt had no effect.
// In either case the client may resend the frame with the same client ID and sequence number, possibly to another leader, so the log can
// contain a frame twice. Package fsm recognizes the duplicate and returns the stored results.
//
// # Reads
//
// [Group.Query] is linearizable, and on a busy shard it does not write to the log. The leader records its commit index,
// confirms with a quorum that no newer term exists, waits until it has applied that index, and reads its local state. This is
// Raft's read index protocol; reader.go explains why it is correct. On an idle shard, the leader commits a no-op entry
// instead. The commit proves that it is still the leader, and it also advances shard time.
//
// # Splits
//
// A split is one entry in the parent's log, so all replicas divide the same state at the same index. The group proposes that
// entry, asks the node to reserve the child shard before the entry is applied, and sends no snapshots until a majority has the
// child's state. split.go describes each step. Package node drives the split, and packages fsm and storage divide the rows.
//
// # Invariants
//
//   - An entry is applied only after it is on this replica's disk.
//   - A replica serves as leader only after it has applied the TermStart entry of its current term.
//   - The log is compacted only up to a state that is durable.
//   - A replica that cannot apply an entry halts, but keeps storing entries and voting.
//
// # Goroutines
//
// [Open] starts these goroutines:
//
//   - supervise reacts to leadership changes and deletes expired rows. Only this goroutine replaces the Raft instance.
//   - proposer.run turns queued frames into entries.
//   - proposer.complete waits for those entries in log order and calls the callbacks.
//   - serveReads, of which there are a few, confirms leadership for the waiting reads, and executes those from QueryAsync.
//   - checksumLoop proposes Checksum entries.
//   - truncateLoop removes large entries from the log early.
//   - watchdogLoop detects that the process was suspended or the disk has hung, and records that as an outage.
//
// [Group.Close] waits for them, and for the temporary goroutines that hash the state or fetch another replica's state. The
// wait is limited (see stopTimeout): if they do not exit in time, for example because the disk hangs, Close returns an error.
//
// Raft calls the machine from one goroutine of its own, the apply goroutine. Other queries run on their callers' goroutines.
//
// # Locking
//
// machine.stateMu serializes access to the state machine: applying entries, point queries and flushes. Watchers and some
// callbacks run with it held, and checksummer.mu, meter.mu and instance.mu may be acquired under it. Group.membersSem
// serializes membership changes, leadership transfers and splits; it is held while waiting for Raft, and is acquired before
// any mutex. clock.stampMu is acquired before clock.mu. Every other mutex guards only the fields of its own struct.
//
// # Files
//
//   - Lifecycle: group.go; instance.go wraps the Raft instance so that it can be restarted.
//   - Writes: proposer.go, queue.go and bulk.go; overload.go and space.go for admission control; machine.go applies entries.
//   - Reads: reader.go; watch.go for events; pause.go for consistent backups.
//   - Leadership: lead.go, clock.go, transfer.go, failover.go and vote.go; members.go changes the configuration.
//   - Log and snapshots: log.go, truncate.go, snapshot.go and sending.go.
//   - Splits: split.go; meter.go measures the load that triggers them.
//   - Faults: halt.go, block.go and rebuild.go; checksum.go detects replicas that have diverged.
package shard
