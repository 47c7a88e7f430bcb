package core

// HeaderThorough is a header for the method Check of grpc.health.v1.Health. With any value, the node only says SERVING if it
// has also reached the leader of the catalog within the last second. A plain check notices a partition later.
const HeaderThorough = "holdfast-thorough"
