package fsm

// RecoveryStride is the distance between the log indexes at which groups continue after recoveries from a lost
// majority. The gap keeps new indexes, and the ids made of them, above all that lost replicas can have used.
const RecoveryStride = 1 << 44

// Recoveries returns how often the shard may have lost its latest entries. Counters whose values are known outside of
// the shard must skip ahead with each recovery.
func (tx *Tx) Recoveries() uint64 { return tx.Index() / RecoveryStride }
