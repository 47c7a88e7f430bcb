//go:build planted

package inject

import (
	"fmt"
	"os"
	"strconv"
)

// Environment is the name of the environment variable that selects a bug by number. Tests use it to inject a bug into a subprocess.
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
