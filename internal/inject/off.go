//go:build !planted

package inject

// Possible reports whether this build contains the bugs.
const Possible = false

// Set panics, because this build does not contain the bugs.
func Set(Bug) { panic("bugs need a build with the tag \"planted\"") }

// On reports whether a bug is active, which is never the case in this build.
func On(Bug) bool { return false }

// Now is the clock for the LocalClock bug, which is never active in this build.
func Now() int64 { return 0 }
