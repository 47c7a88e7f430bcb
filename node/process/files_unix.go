//go:build unix

package process

import (
	"math"

	"golang.org/x/sys/unix"
)

// fileLimit returns the maximum number of file descriptors of this process.
func fileLimit() int {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return 1024 // most systems allow at least this number
	}
	return int(min(limit.Cur, math.MaxInt32))
}
