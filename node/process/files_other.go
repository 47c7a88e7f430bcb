//go:build !unix

package process

// fileLimit returns a fixed budget of file descriptors. The operating system imposes no limit, but the connection limits
// are derived from this number.
func fileLimit() int { return 16 << 10 }
