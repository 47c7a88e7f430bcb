// Package testenv skips tests that are too slow for make test, or that need a tool which is not installed.
package testenv

import (
	"os"
	"os/exec"
	"testing"
)

// Slow marks a test as slow, so that make test skips it and make test-full runs it. The Makefile finds slow tests by searching
// for calls to this function.
func Slow(t testing.TB) {
	t.Helper()
	if testing.Short() {
		t.Skip("slow: make test-full runs it")
	}
}

// SkipMissing skips a test whose dependency is not installed, or fails the test if HOLDFAST_REQUIRE_TOOLS is set. CI sets that
// variable so that a failed installation cannot silently disable a check.
func SkipMissing(t testing.TB, what string) {
	t.Helper()
	if os.Getenv("HOLDFAST_REQUIRE_TOOLS") != "" {
		t.Fatalf("%s is not installed, and HOLDFAST_REQUIRE_TOOLS is set", what)
	}
	t.Skipf("%s is not installed", what)
}

// RequireBinary calls SkipMissing unless a program is in the PATH.
func RequireBinary(t testing.TB, name string) {
	t.Helper()
	if _, err := exec.LookPath(name); err != nil {
		SkipMissing(t, name)
	}
}
