package fsm

// RecoveryStride is the distance between the log indexes at which a group resumes after successive recoveries from a loss
// of quorum. The gap keeps new indexes, and ids derived from them, above any that the lost replicas could have used.
const RecoveryStride = 1 << 44

// Recoveries returns how many times the shard may have lost its latest entries. A sequence whose values are visible
// outside the shard must skip ahead after each recovery, so that it does not issue a value twice.
func (tx *Tx) Recoveries() uint64 { return tx.Index() / RecoveryStride }
