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
	life := &wholeRun{}
	defer func() {
		life.end()
		if life.failed.Load() && code == 0 {
			code = 1
		}
	}()
	started(Start(life, nodes))
	return m.Run()
}

// wholeRun is a testing.TB whose lifetime spans all tests of the package. It implements only the methods that Cluster uses.
type wholeRun struct {
	testing.TB
	cleanups []func()
	failed   atomic.Bool
}

func (w *wholeRun) Helper() {}

func (w *wholeRun) Cleanup(f func()) { w.cleanups = append(w.cleanups, f) }

func (w *wholeRun) TempDir() string {
	dir, err := os.MkdirTemp("", "holdfast")
	if err != nil {
		w.Fatalf("%v", err)
	}
	w.Cleanup(func() { _ = os.RemoveAll(dir) })
	return dir
}

func (w *wholeRun) Errorf(format string, args ...any) {
	w.failed.Store(true)
	fmt.Fprintf(os.Stderr, format+"\n", args...)
}

func (w *wholeRun) Fatalf(format string, args ...any) { panic(fmt.Sprintf(format, args...)) }

func (w *wholeRun) end() {
	for _, f := range slices.Backward(w.cleanups) {
		f()
	}
}
