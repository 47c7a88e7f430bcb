// Package holdfast is the root of a replicated, sharded datastore; it holds no code. Imports point down this list:
//
//	cmd/holdfast   the program: flags, wiring, the command line
//	client         the Go SDK
//	node           one member of a cluster: Raft groups, placement, gossip
//	console        the web console
//	rpc            the servers for gRPC, REST and other protocols
//	fsm            the replicated state machines, which execute commands
//	storage        the state and the Raft log, on disk
//	internal       small leaves that several layers use
//	api            the contract: protobuf and OpenAPI
//
// Only client and api are promised to users. Read ARCHITECTURE.md first, then fsm/doc.go, node/shard/group.go and
// client/client.go.
package holdfast
