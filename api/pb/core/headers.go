package core

// HeaderThorough is a header for the method Check of grpc.health.v1.Health. With any value, the node only says SERVING if it
// has also reached the leader of the catalog within the last second. A plain check notices a partition later.
const HeaderThorough = "holdfast-thorough"

// HeaderCluster is a header for requests over gRPC and HTTP. Its value is a cluster id from the cluster map, or empty. A node of
// another cluster refuses such a request as unavailable, unless it asks for the map. Ids from before a recovery stay valid.
const HeaderCluster = "holdfast-cluster-id"
