package holdfasttest

import (
	"crypto/rand"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
)

// Main starts a cluster, passes it to started, and runs all tests and examples of a package. It returns the exit code
// for TestMain:
//
//	func TestMain(m *testing.M) {
//		os.Exit(holdfasttest.Main(m, 1, func(c *holdfasttest.Cluster) { cluster = c }))
//	}
//
// The tests share the cluster, so they cannot call Advance. A method of the cluster that takes no testing.TB panics where it would fail
// a test.
func Main(m *testing.M, nodes int, started func(*Cluster)) (code int) {
	tb := &packageTB{}
	defer func() {
		tb.runCleanups()
		if tb.failed.Load() && code == 0 {
			code = 1
		}
	}()
	started(start(tb, nodes, nil))
	return m.Run()
}

// Name returns a new name for a test's data on a shared cluster. No two calls return the same name, even with go test -count. It consists
// of at most 20 lowercase letters and digits, so it is valid for every data type: as the name of a policy, queue, project or metric, as a
// key or as a user ID.
func Name(t testing.TB) string {
	const maxPrefix, randomChars = 10, 10 // the alias of a link has at most 20 characters

	// The test's name helps to find its data. It begins with a letter, which some data types require.
	prefix := strings.Map(func(r rune) rune {
		if ('a' <= r && r <= 'z') || ('0' <= r && r <= '9') {
			return r
		}
		return -1
	}, strings.ToLower(t.Name()))
	return prefix[:min(len(prefix), maxPrefix)] + strings.ToLower(rand.Text()[:randomChars])
}

// packageTB is a testing.TB whose lifetime spans all tests of the package. It implements only the methods that Cluster uses.
type packageTB struct {
	testing.TB
	failed atomic.Bool

	mu       sync.Mutex // parallel tests may call Cluster.Client
	cleanups []func()
}

func (tb *packageTB) Helper() {}

func (tb *packageTB) Cleanup(f func()) {
	tb.mu.Lock()
	defer tb.mu.Unlock()
	tb.cleanups = append(tb.cleanups, f)
}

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
