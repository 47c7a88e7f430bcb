// Package inject provides injected bugs, which verify that the cluster tests detect real faults. Each bug is one line in the
// code that it breaks. Without the build tag "planted", On is always false and the compiler removes that line.
package inject

// Bug identifies an injected bug.
type Bug uint8

// The bugs. None means that no bug is active.
const (
	None                Bug = iota
	SkipDedup               // a frame that was already executed is executed again
	ApplyTwice              // the persisted applied index lags behind the state, so a restart applies entries again
	ReadUnconfirmed         // a leader serves queries without confirming its leadership
	FollowerReads           // a follower serves queries
	TruncateEarly           // the log is truncated before the changes of its entries are on disk
	AckBeforeQuorum         // a follower acknowledges entries before it has them
	LocalClock              // a state machine reads the local clock
	LoseExpiry              // rows that expire are missing from the expiry index
	FreeLease               // a lease is granted without deducting its tokens
	RefundTwice             // the unused part of a reservation is refunded twice
	IncompleteSnapshot      // a snapshot lacks the last entry that it claims to include
	VoteUnsynced            // a vote is sent before it is on disk
	NonAtomicVote           // the term and the candidate of a vote are written separately (hashicorp/raft #661)
	LogUnsynced             // an entry is acknowledged before it is on disk
	CountUnsynced           // a leader counts itself toward the quorum before the entry is on its disk
	OverSpend               // the holder of a lease does not count the tokens that it spends
	SpendExpiredLease       // a lease is used after it has expired
	AllowOverLimit          // a limit without remaining quota allows requests
	FailOpen                // some rate limit checks return a result without applying their limits
	WrongClock              // a leader's entry timestamps are seconds ahead
	MissChange              // a node misses some changes of the catalog
	DropPolicyChange        // a policy change is acknowledged but not applied
	RejectExecuted          // some frames that were executed are rejected as expired
	KeepRevoked             // revoking a session is acknowledged but has no effect
	AcceptReusedToken       // a refresh token that was exchanged long ago is accepted again
	NoTombstone             // a saved session that was deleted can be saved again
	ExceedSessionLimit      // a user may have one session more than allowed
	MissSessionEnd          // session watchers are not notified when a session ends
	KeepHistory             // the history of an erased user is kept
	PartialLogout           // logging out a login ends only one of its sessions
	ExceedDeviceLimit       // a user may have one device more than allowed
	RevokeExcepted          // revoking all sessions except one also revokes that one
	WrongReason             // an evicted session is recorded as revoked
	MissSessionStart        // watchers of sessions miss some new sessions
	ResumeSkipsChange       // a resumed flag watch skips one of the missed changes
	DropFollowUp            // follow-ups of tasks are acknowledged but not enqueued
	CompleteTwice           // a repeated completion of a task is accepted like the first
	IgnoreUniqueKey         // a unique key is never reserved
	SkipDelay               // a task becomes ready before its delay has passed
	SkipParents             // a task does not wait for its dependencies
	SkipGroup               // a task does not wait for the earlier tasks of its task group
	SkipLabeledTasks        // a lease request skips tasks that require labels if other tasks are ready
	StaleToken              // the token of an earlier lease of a task is accepted
	SplitLosesDedup         // the child of a split does not inherit the deduplication windows of one-shot clients
	AcceptMoved             // the parent of a split executes calls for the slots of its child
	KeepMoved               // the parent of a split keeps the rows of its child
	IgnoreCap               // a notification is started although its user's frequency cap is reached
	IgnoreOptOut            // a notification is started although its user has opted out
	IgnoreJobCancel         // the notifications of a cancelled multi-user job are still started
	IgnoreAck               // a notification escalates although it was acknowledged
	ReplaceResult           // a second result for a file's processing step replaces the first
	LosePart                // a part of a file is acknowledged, but its blob is discarded
	OrphanBlob              // the blobs of a deleted file are not deleted
	FlushUnread             // a flush to Parquet advances one page further than the leader has read
	KeepDuplicates          // an event is not deduplicated against the events in files
	KeepAnonymousEvents     // user erasure leaves the user's anonymous events behind
	CompactUnread           // compaction advances one page further than the leader has read
	LaterWriteWins          // of two samples with the same timestamp, the later write wins
	SilentDeletion          // the deletion of an autocomplete phrase is missing from the change log
	SkipReportDedup         // a retried search report is counted again
	IgnoreAnnouncement      // a node ignores the announcement of a ban or a deletion
)
