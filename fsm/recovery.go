package fsm

// RecoveryStride separates the log indexes before and after a recovery from quorum loss: with each recovery, a Raft group
// resumes at a higher multiple of it. The gap keeps new indexes, and ids derived from them, above any that the lost replicas
// could have used.
const RecoveryStride = 1 << 44

// Recoveries returns the number of recoveries from quorum loss, in each of which the shard may have lost its latest log
// entries. A sequence whose values are visible outside the shard must skip ahead after each recovery, so that it does not issue
// a value twice.
func (tx *Tx) Recoveries() uint64 { return tx.Index() / RecoveryStride }
