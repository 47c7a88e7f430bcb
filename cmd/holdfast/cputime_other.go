//go:build !unix

package main

import "time"

// threadTime is nil on systems without a per-thread CPU clock. Shard load is then measured in elapsed time.
var threadTime func() time.Duration
