package chaos

import (
	"os"
	"testing"
)

// TestMain deletes the binaries that the tests built.
func TestMain(m *testing.M) {
	m.Run()
	if dir, err := buildDir(); err == nil {
		_ = os.RemoveAll(dir)
	}
}
