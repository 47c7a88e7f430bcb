// Package limits is the replicated state machine of rate limits. Its main command, a take, atomically checks one or more
// counters and takes tokens from them.
//
// A counter is the stored state of one limit for one client, identified by a Key. It consists of the state of an
// algorithm and a list of holds: reservations, leases and concurrency slots, each with an expiry. The rules (rate, window,
// burst) come with each command. Package rpc/types/limits copies them from the policies in the catalog, so that a shard's
// decisions depend only on its own log.
//
// There are no timers. A command loads its counters, advances them to the shard time (refilling buckets, moving windows
// and expiring holds), decides, and stores them. A counter that has become equivalent to an unused one is deleted through
// the expiry index.
//
// # Invariants
//
//   - In any interval of length t, token_bucket and leaky_bucket allow at most burst + rate·t tokens, sliding_log at most
//     rate tokens in any window, fixed_window at most twice its rate in any interval as long as its window, and
//     sliding_window less than rate + 1 + rate·t/window. Leased tokens count from the grant until the lease ends.
//   - A take of several limits takes tokens from all of them or from none.
//   - All arithmetic uses integers. Buckets count token·milliseconds, so that nothing is lost by rounding.
//
// # Retries, reads and splits
//
// A take is not idempotent. Package fsm executes each frame once and returns the stored results to a retry. A reservation
// with an explicit ID is also idempotent while its hold exists. Rate limit checks that span several shards rely on this.
//
// The only query, peek, advances private copies of the counters and stores nothing. Package node/shard makes it
// linearizable.
//
// A counter's hash slot cannot be derived from its Key, so each counter also stores the slot, as a Home. A split uses the Home
// to assign the counter to the parent or the child. Commands report the slots that they touch (split.go), so that package fsm
// does not execute a command whose counters have moved.
//
// # Concurrency
//
// The package has no goroutines and no locks. Package fsm executes the commands of a shard one at a time. Commands modify
// cached rows in place, so a command must not fail once it has advanced a counter.
//
// # Files
//
//   - limits.go: the table of operations.
//   - limit.go: the rules of a limit. row.go: the stored counter and its holds.
//   - take.go: rate limit checks; start here. settle.go: reservations. lease.go: leases.
//   - record.go, reset.go and owner.go: the other commands.
//   - state.go: the interface of the algorithms, each of which has its own file. bucket.go has the code that the two
//     buckets share, and debt.go the code that the three window algorithms share.
//   - simulate.go: the same decisions without a shard, for replaying past requests.
package limits
