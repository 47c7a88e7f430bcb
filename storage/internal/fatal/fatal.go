// Package fatal exits the process when a Pebble database hits a disk error. After such an error the on-disk state is
// unknown, and retrying is unsafe: a second fsync can succeed even though the data of the failed one was dropped
// (Rebello et al., "Can Applications Recover from fsync Failures?", 2020).
//
// A Guard catches errors in two places: as Pebble's logger (fatal.go), and as a wrapper around its file system
// (disk.go).
package fatal

import (
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
)

// Guard is the pebble.Logger of one database. It logs Pebble's informational messages at debug level, and exits the
// process when Pebble reports a fatal error. Its methods are safe for concurrent use.
type Guard struct {
	log  *slog.Logger
	name string
	exit func(error)
	once sync.Once
	open atomic.Bool // pebble.Open has returned
}

// New returns a guard for the named database. On the first fatal error the guard calls exit, which must not return
// except in tests.
func New(log *slog.Logger, name string, exit func(error)) *Guard {
	return &Guard{log: log, name: name, exit: exit}
}

// Opened records that pebble.Open has returned.
func (g *Guard) Opened() { g.open.Store(true) }

// Infof implements pebble.Logger.
func (g *Guard) Infof(format string, args ...any) {
	g.log.Debug(g.name, "line", fmt.Sprintf(format, args...))
}

// Errorf implements pebble.Logger.
func (g *Guard) Errorf(format string, args ...any) {
	g.log.Error(g.name, "line", fmt.Sprintf(format, args...))
}

// Fatalf implements pebble.Logger.
func (g *Guard) Fatalf(format string, args ...any) {
	err := fmt.Errorf(format, args...)
	g.Stop(err)
	panic(err) // reached only if exit returns, as in tests: Pebble must not continue
}

// Stop exits the process because of err. Only the first call takes effect; concurrent callers block until that call returns.
func (g *Guard) Stop(err error) { g.once.Do(func() { g.exit(err) }) }
