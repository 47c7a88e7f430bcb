//go:build !unix

package bench

import "time"

// processTime returns 0, which stands for an unknown CPU time.
func processTime() time.Duration { return 0 }
