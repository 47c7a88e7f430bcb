// Package rpc implements a node's client-facing servers: gRPC, REST and the SDKs' frame streams, for all data types. It owns
// what every request has in common: admission control, authentication, memory accounting, timeouts, metrics and error
// encoding. The operations themselves are declared in rpc/types and dispatched by rpc/serve.
//
// State machines trust the commands in the log, so all validation and authorization happens in this package and its
// subpackages. None of them is a public API; use package client.
//
// # Life of a request
//
// A request passes through these stages. The files that implement each one are in parentheses.
//
//  1. Connection limits. rpc/security/preauth limits a new connection until a credential is accepted on it, and
//     [LimitedListener] afterwards, so unauthenticated clients can evict only each other (admission.go, connections.go).
//  2. Authentication turns an API key, JWT, certificate, ticket or signature into an access.Principal (auth.go,
//     public.go, signed.go). HTTP requests are first checked for DNS rebinding and cross-site use (hosts.go).
//  3. Memory accounting. The request gets a reservation on the node's budget (rpc/budget), which grows before the request is
//     decoded and is released once the response is sent (memory.go, streams.go, body.go, recvtracker.go, unsent.go).
//  4. Dispatch. gRPC calls (grpc.go) and REST requests (handler.go, rest.go, routes.go) end up in the same serve.Table,
//     with a deadline (timeout.go). Uploads and downloads have an idle timeout instead (transfer.go).
//
// Start with server.go, where [New] assembles the interceptors and middleware.
//
// # Retries, reads and splits
//
// This package stores no data and deduplicates nothing. An SDK numbers its frames (internal/conn), rpc/frames receives them,
// and the state machine (fsm) returns the stored result for a frame that it has already executed. REST and plain gRPC
// clients get the same protection by sending an idempotency key, which this package passes on to rpc/serve. Linearizable
// reads are implemented in node/shard. Package node routes a call to a shard's leader, and rpc/serve and rpc/frames forward
// calls that a split has moved to another shard.
//
// This package guarantees that a request that fails admission has not been executed, and is safe to retry.
//
// # Concurrency
//
// Handlers run on goroutines owned by net/http and gRPC. The package adds timers, one goroutine per upload or download (its handler waits
// for it), and a short-lived goroutine for the health service's leader probe. A [Server] has no mutex: [Server.Open] publishes the node's
// services through an atomic pointer, and they do not change afterwards.
//
// LimitedListener.mu guards the connection accounting of one listener, and is acquired before the preauth.Listener's mutex.
// unsentReservation.mu is acquired before LimitedListener.mu. Both unsentReservation.mu and recvTracker.mu are acquired before the budget's
// mutex.
package rpc
