//go:build unix

package bench

import (
	"syscall"
	"time"
)

// processTime returns the CPU time that this process has used.
func processTime() time.Duration {
	var usage syscall.Rusage
	_ = syscall.Getrusage(syscall.RUSAGE_SELF, &usage) // on error it stays zero, which stands for unknown
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}
