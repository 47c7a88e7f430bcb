// Package fsm is the replicated state machine of one shard. It applies log entries to the shard's state and returns
// their results. Package node/shard connects it to Raft and to clients.
//
// Neither this package nor the data types below it may read a clock, use random numbers or the network, or depend on
// the iteration order of a map. The only time they know comes from the log.
//
// Invariants, which comments in the code refer to by number:
//
//	I1  Applying the same entries to equal states gives equal states and equal outcomes, byte for byte, however the
//	    entries are grouped into calls of Apply.
//	I2  Shard time never goes back: it is max(previous, entry's stamp). The only exception is in rewind.go.
//	I3  The applied index is written in the same batch as the effects of the entry. Entries up to it are skipped.
//	I4  A frame of a client takes effect at most once: it is executed, answered from the client's window, or refused.
//	I5  A client's record is kept until the deadlines of all its frames have passed, so that a late duplicate is either
//	    found in the window or refused because of its deadline.
//	I6  Every row that expires has an entry in the expiry index at or before the time when it expires.
//
// This package and its subfolders are not an API: they change without notice. Use package client.
package fsm
