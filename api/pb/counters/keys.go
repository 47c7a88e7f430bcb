package counters

// TypeID is the number of the data type, in frames and on disk.
const TypeID = 10

// The numbers of the operations, in frames and in the log. Commands begin at 1, and queries at 64.
const (
	OpAdd    = 1
	OpSet    = 2
	OpDelete = 3
	OpGet    = 64
	OpList   = 65
)

// RoutingKey returns the key that chooses the shard.
func (q *AddRequest) RoutingKey() string { return q.GetKey() }

// RoutingKey returns the key that chooses the shard.
func (q *GetRequest) RoutingKey() string { return q.GetKey() }

// RoutingKey returns the key that chooses the shard.
func (q *SetRequest) RoutingKey() string { return q.GetKey() }

// RoutingKey returns the key that chooses the shard.
func (q *DeleteRequest) RoutingKey() string { return q.GetKey() }
