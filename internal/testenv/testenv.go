// Package testenv decides whether a test runs here: make test leaves out slow tests, and a machine may lack a program.
package testenv

import (
	"os"
	"os/exec"
	"testing"
)

// Slow leaves a test to make test-full. That target finds its packages by the calls of this function.
func Slow(t testing.TB) {
	t.Helper()
	if testing.Short() {
		t.Skip("slow: make test-full runs it")
	}
}

// Missing ends a test that needs something which is not installed. It skips the test, unless HOLDFAST_REQUIRE_TOOLS is
// set. CI sets it, so that a failed installation cannot turn a check off unnoticed.
func Missing(t testing.TB, what string) {
	t.Helper()
	if os.Getenv("HOLDFAST_REQUIRE_TOOLS") != "" {
		t.Fatalf("%s is not installed, and HOLDFAST_REQUIRE_TOOLS is set", what)
	}
	t.Skipf("%s is not installed", what)
}

// NeedProgram calls Missing unless a program is in the PATH.
func NeedProgram(t testing.TB, name string) {
	t.Helper()
	if _, err := exec.LookPath(name); err != nil {
		Missing(t, name)
	}
}
