// Package limits implements the rate limit services: Limits, Policies and Envoy's RateLimitService. It resolves the
// policies that apply to a request and sends commands to the shards that hold their counters. The decision itself is
// made by the state machine in fsm/types/limits.
//
// # The path of a check
//
//  1. The request is validated and normalized, and policy.Resolver finds the matching limits in this node's copy of the
//     catalog (plan.go).
//  2. The limits are grouped by shard. The result is a plan with one part per shard.
//  3. A plan with no parts is decided locally: either no limit applies, or the client is blocked. A plan with one part,
//     the common case, is a single take command. A plan with several parts reserves tokens in every shard and then
//     confirms or refunds them (coordinate.go), so that the check takes tokens from all limits or from none.
//  4. The per-limit results are merged into one response and counted in the metrics (plan.go, decisions.go).
//
// The SDK sends its checks in frames, which are batches of operations for one shard. These checks enter through checks.go, which
// executes a single-shard check as a command within the frame that carried it. REST and plain gRPC checks enter through
// service.Check in limits.go.
//
// # Retries, reads and splits
//
// A command in an SDK frame takes effect once because the shard stores the frame's results (package fsm). Other commands
// are proposed through a serve.Caller. If the request came in a frame or has an idempotency key, every attempt uses the
// same call ids, so a shard returns its stored result instead of executing a step twice.
//
// Peek and Status are linearizable queries of each shard (package node/shard). If the limits span shards, the results
// are not one atomic snapshot.
//
// A shard can split at any time. A command whose counters are no longer all in the shard fails with fsm.Moved, and its
// part is then divided among the new shards and sent again (parts.go).
//
// # Reservations and leases
//
// A reservation sets capacity aside until the client settles (commits or refunds) it, and a concurrency slot is held until the
// client releases it.
// The node keeps no state for either. Instead, the client receives an opaque handle (reservation_id or release_token, called
// a token in token.go) that lists what is held in each shard, so any node can settle or release it (settle.go).
//
// A lease is a time-limited grant of rate-limit tokens, with which its holder can allow or deny checks without contacting the
// shard. leaser.go grants leases to SDKs, and holds the node's own leases for checks with "async".
//
// # Concurrency
//
// A plan belongs to one request. plan.each runs one goroutine per part and waits for all of them; each goroutine
// modifies only its own part. The state that requests share (the resolver, the lease table, the metrics and the list of
// top denials) does its own locking.
//
// # Other files
//
// policies.go, apply.go and envoy_domains.go implement the Policies service. tenant_counters.go and tenant_policies.go enforce tenant namespaces.
// announce.go and displace.go describe changes for approvals and the audit log.
package limits
