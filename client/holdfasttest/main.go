package holdfasttest

import (
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"testing"
)

// Main starts a cluster, passes it to started, and runs all tests and examples of a package. It returns the exit code
// for TestMain:
//
//	func TestMain(m *testing.M) {
//		os.Exit(holdfasttest.Main(m, 1, func(c *holdfasttest.Cluster) { cluster = c }))
//	}
func Main(m *testing.M, nodes int, started func(*Cluster)) (code int) {
	tb := &packageTB{}
	defer func() {
		tb.runCleanups()
		if tb.failed.Load() && code == 0 {
			code = 1
		}
	}()
	started(Start(tb, nodes))
	return m.Run()
}

// packageTB is a testing.TB whose lifetime spans all tests of the package. It implements only the methods that Cluster uses.
type packageTB struct {
	testing.TB
	cleanups []func()
	failed   atomic.Bool
}

func (tb *packageTB) Helper() {}

func (tb *packageTB) Cleanup(f func()) { tb.cleanups = append(tb.cleanups, f) }

func (tb *packageTB) TempDir() string {
	dir, err := os.MkdirTemp("", "holdfast")
	if err != nil {
		tb.Fatalf("%v", err)
	}
	tb.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

func (tb *packageTB) Errorf(format string, args ...any) {
	tb.failed.Store(true)
	fmt.Fprintf(os.Stderr, format+"\n", args...)
}

func (tb *packageTB) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }

func (tb *packageTB) runCleanups() {
	for _, f := range slices.Backward(tb.cleanups) {
		f()
	}
}
