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

func (w *packageTB) Helper() {}

func (w *packageTB) Cleanup(f func()) { w.cleanups = append(w.cleanups, f) }

func (w *packageTB) TempDir() string {
	dir, err := os.MkdirTemp("", "holdfast")
	if err != nil {
		w.Fatalf("%v", err)
	}
	w.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

func (w *packageTB) Errorf(format string, args ...any) {
	w.failed.Store(true)
	fmt.Fprintf(os.Stderr, format+"\n", args...)
}

func (w *packageTB) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }

func (w *packageTB) runCleanups() {
	for _, f := range slices.Backward(w.cleanups) {
		f()
	}
}
