//go:build planted

package inject

import (
	"sync/atomic"
	"time"
)

// Possible reports whether this build contains the bugs.
const Possible = true

var active atomic.Uint32

// Set activates b and deactivates any other bug.
func Set(b Bug) { active.Store(uint32(b)) }

// On reports whether b is active.
func On(b Bug) bool { return active.Load() == uint32(b) }

// Now returns the wall clock in Unix milliseconds, for the LocalClock bug.
func Now() int64 { return time.Now().UnixMilli() }
