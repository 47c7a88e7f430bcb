//go:build planted

package inject

import (
	"fmt"
	"os"
	"strconv"
)

// Environment names the environment variable that holds the number of the bug to activate, for tests that start processes.
const Environment = "HOLDFAST_PLANTED"

func init() {
	text := os.Getenv(Environment)
	if text == "" {
		return
	}

	n, err := strconv.ParseUint(text, 10, 8)
	if err != nil {
		panic(fmt.Sprintf("%s: %v", Environment, err))
	}

	Set(Bug(n))
}
