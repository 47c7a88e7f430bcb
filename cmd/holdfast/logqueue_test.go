package main

import (
	"io"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

func TestBlockedLogDoesNotBlockWritersAndCountsDroppedLines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, w := io.Pipe()
		dropped := 0
		q := &logQueue{out: w, dropped: func(lines int) { dropped += lines }}

		const lines = 3000
		line, begin := strings.Repeat("x", 999)+"\n", time.Now()
		for range lines {
			_, _ = io.WriteString(q, line)
		}

		if took := time.Since(begin); took > logWriteTimeout {
			t.Errorf("logging took %v, want at most logWriteTimeout", took)
		}

		var read strings.Builder
		go func() { _, _ = io.Copy(&read, r) }()
		synctest.Wait()
		_ = w.Close()
		synctest.Wait()

		if kept := strings.Count(read.String(), line); kept+dropped != lines || read.Len() > maxQueuedLogBytes+len(line) || kept < 1000 {
			t.Errorf("%d lines were written and %d counted as dropped, of %d", kept, dropped, lines)
		}
	})
}

func TestLineIsWrittenBeforeLoggerReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var out strings.Builder
		if _, err := io.WriteString(&logQueue{out: &out}, "last words\n"); err != nil || out.String() != "last words\n" {
			t.Errorf("got %q, %v", out.String(), err)
		}
	})
}
