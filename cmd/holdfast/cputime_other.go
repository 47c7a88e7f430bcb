//go:build !unix

package main

import "time"

// threadTime is nil, so load is measured as elapsed time.
var threadTime func() time.Duration
