// Package fatal ends the process after a disk error in a database. It is then unknown what is on disk, and retrying
// makes it worse: a second sync can succeed without the data that the first one lost.
package fatal

import (
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
)

// Guard is Pebble's logger for one database. It logs information at debug level and ends the process when Pebble
// reports a fatal error. Its methods are safe for concurrent use.
type Guard struct {
	log  *slog.Logger
	name string
	end  func(error)
	once sync.Once
	open atomic.Bool
}

// New returns the guard of the named database. It calls end once, with the reason, to end the process.
func New(log *slog.Logger, name string, end func(error)) *Guard {
	return &Guard{log: log, name: name, end: end}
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
	panic(err) // reached only if end returns, as in tests: Pebble must not continue
}

// Stop ends the process. Concurrent callers wait for the first one.
func (g *Guard) Stop(err error) { g.once.Do(func() { g.end(err) }) }
