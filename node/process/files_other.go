//go:build !unix

package process

// fileLimit returns the number of files that the process should open at most. The operating system has no such limit,
// but the number of connections must have one.
func fileLimit() int { return 16 << 10 }
