// Package holdfast is the root of a replicated, sharded datastore. It contains no code. The repository is organized in
// layers, and a layer may import only the layers below it:
//
//	cmd/holdfast   the binary: flags, wiring and the CLI
//	client         the Go SDK
//	node           one member of a cluster: Raft groups, placement, gossip
//	console        the web console
//	rpc            the servers for gRPC, REST and other protocols
//	fsm            the replicated state machines, which execute commands
//	storage        the state and the Raft log, on disk
//	internal       small leaf packages shared by several layers
//	api            the API definition: protobuf and OpenAPI
//
// Only client and api are public APIs. Read ARCHITECTURE.md first, then fsm/doc.go, node/shard/doc.go and
// client/client.go.
package holdfast
