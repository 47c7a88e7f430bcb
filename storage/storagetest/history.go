package storagetest

import (
	"fmt"
	"maps"
	"sync"
)

// History is a model of one part of a store, whose content is a map of strings. A store persists changes in order, so
// after a crash the content must match some prefix of the recorded changes. Its methods are safe for concurrent use.
type History struct {
	mu           sync.Mutex
	after        []map[string]string // content after 0, 1, 2 … changes
	acknowledged int
}

// NewHistory returns a history without changes.
func NewHistory() *History { return &History{after: []map[string]string{{}}} }

// Change records a change that is about to be made. apply makes the same change to the model's content. Call the returned
// function once the store has acknowledged the change; all earlier changes then count as acknowledged too.
func (h *History) Change(apply func(map[string]string)) (acknowledge func()) {
	h.mu.Lock()
	defer h.mu.Unlock()

	next := maps.Clone(h.after[len(h.after)-1])
	apply(next)
	h.after = append(h.after, next)

	n := len(h.after) - 1
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.acknowledged = max(h.acknowledged, n)
	}
}

// Acknowledged returns the number of acknowledged changes.
func (h *History) Acknowledged() int {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.acknowledged
}

// Check returns an error unless got equals the content after the first n changes, for some n >= atLeast.
func (h *History) Check(got map[string]string, atLeast int) error {
	h.mu.Lock()
	defer h.mu.Unlock()

	for _, after := range h.after[atLeast:] {
		if maps.Equal(got, after) {
			return nil
		}
	}
	return fmt.Errorf("the content is %v, want one of %v", got, h.after[atLeast:])
}
