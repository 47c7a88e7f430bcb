package main

import (
	"bytes"
	"io"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/internal/sleep"
)

const (
	// logWriteTimeout is how long Write waits for its line to be written.
	logWriteTimeout = 100 * time.Millisecond
	// maxQueuedLogBytes is the maximum number of bytes to buffer while the output is blocked.
	maxQueuedLogBytes = 1 << 20
)

// logQueue keeps a blocked log output from blocking the goroutines that log. Write normally returns after the line is written, so
// that a crash does not lose it. While the output is blocked, lines are buffered up to a limit and then dropped.
type logQueue struct {
	out io.Writer
	// dropped is called with the number of dropped lines once the output is no longer blocked. It may write to out.
	dropped func(lines int)

	mu      sync.Mutex
	queued  []byte
	lost    int
	writing bool // a goroutine is emptying the queue
}

// Write implements io.Writer. It never fails.
func (q *logQueue) Write(line []byte) (int, error) {
	q.mu.Lock()
	busy := q.writing
	if busy && len(q.queued)+len(line) > maxQueuedLogBytes {
		q.lost++
	} else {
		q.queued = append(q.queued, line...)
		q.writing = true
	}
	q.mu.Unlock()

	if busy {
		return len(line), nil
	}

	drained := make(chan struct{})
	go func() { // ends when the queue is empty
		defer close(drained)
		for q.writeSome() {
		}
	}()

	sleep.ClosedWithin(logWriteTimeout, drained)
	return len(line), nil
}

// writeSome writes the queued lines and reports dropped ones through q.dropped. It returns false if there were neither.
func (q *logQueue) writeSome() bool {
	q.mu.Lock()
	text := q.queued
	lost := q.lost
	q.queued, q.lost, q.writing = nil, 0, len(text) > 0 || lost > 0
	q.mu.Unlock()

	// Write line by line: only short writes to a pipe are atomic, and longer ones could interleave with other processes' output.
	for line := range bytes.Lines(text) {
		_, _ = q.out.Write(line) // there is nowhere to report a failure to log
	}

	if lost > 0 {
		q.dropped(lost)
	}
	return len(text) > 0 || lost > 0
}
