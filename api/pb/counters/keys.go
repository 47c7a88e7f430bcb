package counters

// TypeID identifies this data type in request frames and in stored data.
const TypeID = 10

// Operation codes, used in request frames and in the Raft log. Commands begin at 1, and queries at 64.
const (
	OpAdd    = 1
	OpSet    = 2
	OpDelete = 3
	OpExpire = 4
	OpGet    = 64
	OpList   = 65
)

// RoutingKey returns the key that chooses the shard.
func (req *AddRequest) RoutingKey() string { return req.GetKey() }

// RoutingKey returns the key that chooses the shard.
func (req *GetRequest) RoutingKey() string { return req.GetKey() }

// RoutingKey returns the key that chooses the shard.
func (req *SetRequest) RoutingKey() string { return req.GetKey() }

// RoutingKey returns the key that chooses the shard.
func (req *DeleteRequest) RoutingKey() string { return req.GetKey() }

// RoutingKey returns the key that chooses the shard.
func (req *ExpireRequest) RoutingKey() string { return req.GetKey() }
