package node

import "github.com/holdfastdb/holdfast/fsm"

// defaultMemory is for nodes without Config.Memory.
const defaultMemory = 1 << 30

// memory is how a node shares out Config.Memory, in bytes.
type memory struct {
	machines int    // state machines of all shards
	blocks   int64  // blocks of the state database, with its memtables
	memtable uint64 // of the state database
	entries  int    // recent entries of the Raft logs
}

func divide(bytes int) memory {
	return memory{
		machines: bytes / 8 * 5,
		blocks:   int64(bytes / 4),
		memtable: uint64(min(bytes/32, 32<<20)),
		entries:  min(bytes/16, 32<<20),
	}
}

// budget returns the share of one of the given number of shards.
func (n *Node) budget(shards int) fsm.Budget {
	return fsm.Budget{Memory: n.memory.machines / shards, Weights: n.cfg.MemoryWeights, Unstored: n.disk.unstored() / shards}
}
