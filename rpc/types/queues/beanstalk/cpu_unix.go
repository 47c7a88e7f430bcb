//go:build unix

package beanstalk

import (
	"syscall"
	"time"
)

// cpuTime returns the CPU time of the process, or zeros if it is unknown.
func cpuTime() (user, system time.Duration) {
	var u syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &u)
	return time.Duration(u.Utime.Nano()), time.Duration(u.Stime.Nano())
}
