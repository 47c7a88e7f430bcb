package core

// HeaderThorough is a request header for grpc.health.v1.Health/Check. If it is set to any value, the node reports SERVING only if it
// has also reached the catalog leader within the last second. Without it, the health check takes longer to detect a network
// partition.
const HeaderThorough = "holdfast-thorough"

// HeaderRelay is a request header for Sessions/Follow. If it is set to any value, a node that does not lead the shard relays the
// leader's events instead of rejecting the stream.
const HeaderRelay = "holdfast-relay"

// HeaderCluster is a header for requests over gRPC and HTTP. Its value is a cluster id from the cluster map, or empty. If the id
// belongs to a different cluster, the node rejects the request as unavailable, except for requests for the cluster map. Nodes still
// accept the ids that their cluster had before a recovery from quorum loss.
const HeaderCluster = "holdfast-cluster-id"
