package cli

import (
	"fmt"
	"io"
	"os"
	"strings"
	"sync"
	"time"
	"unicode/utf8"
)

// Progress draws a progress bar if standard error is a terminal. The bar appears after progressDelay, so fast commands
// show none.
type Progress struct {
	w     io.Writer
	label string
	total int64
	begin time.Time

	mu      sync.Mutex
	n       int64
	text    string // shown instead of a bar
	drawnAt time.Time
	width   int // length of the line last drawn
}

const (
	progressDelay  = 300 * time.Millisecond
	redrawInterval = 100 * time.Millisecond
	barWidth       = 30
	textWidth      = 78 // a longer line would wrap and could not be overwritten
)

// Progress starts a progress bar with the given label. If total is 0, it shows the amount of work done instead of a bar.
func (c *CLI) Progress(label string, total int64) *Progress {
	p := &Progress{label: label, total: total, begin: time.Now()}
	if IsTerminal(c.Stderr) {
		p.w = c.Stderr
	}
	return p
}

// IsTerminal reports whether w is a terminal.
func IsTerminal(w io.Writer) bool {
	f, ok := w.(*os.File)
	if !ok {
		return false
	}
	info, err := f.Stat()
	return err == nil && info.Mode()&os.ModeCharDevice != 0
}

// Add adds n to the amount of work done.
func (p *Progress) Add(n int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.n += n
	p.draw()
}

// Set sets both the amount of work done and the total. Use it if the total changes over time.
func (p *Progress) Set(n, total int64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.n = n
	p.total = total
	p.draw()
}

// SetMessage shows a line of text instead of a bar, for a wait of unknown length.
func (p *Progress) SetMessage(text string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.text = p.label + ": " + text
	p.draw()
}

func (p *Progress) draw() {
	if p.w == nil {
		return
	}

	now := time.Now()
	if now.Sub(p.begin) < progressDelay || now.Sub(p.drawnAt) < redrawInterval {
		return
	}

	line := p.text
	switch {
	case line != "":
		if runes := []rune(line); len(runes) > textWidth {
			line = string(runes[:textWidth-1]) + "…"
		}
	case p.total <= 0:
		line = fmt.Sprintf("%s %d", p.label, p.n)
	default:
		fraction := min(float64(p.n)/float64(p.total), 1)
		filled := int(fraction * barWidth)
		line = fmt.Sprintf("%s [%s%s] %3.0f %%", p.label, strings.Repeat("=", filled), strings.Repeat(" ", barWidth-filled), fraction*100)
	}

	fmt.Fprintf(p.w, "\r%-*s", p.width, line)
	p.drawnAt, p.width = now, utf8.RuneCountInString(line)
}

// Done removes the bar.
func (p *Progress) Done() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.width > 0 {
		fmt.Fprintf(p.w, "\r%*s\r", p.width, "")
	}
}
