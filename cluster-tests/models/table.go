package models

import "github.com/holdfastdb/holdfast/fsm"

// Table holds the rows of a model, some of which may expire. It is the reference model of a state machine's table.
// Embedding it gives a model the methods Rows and Sweep.
type Table[R any] struct {
	// ExpiresAt returns when a row expires, or 0 for never. If ExpiresAt is nil, no row expires.
	ExpiresAt func(R) fsm.Time

	rows map[string]R
}

func (t *Table[R]) expiresAt(row R) fsm.Time {
	if t.ExpiresAt == nil {
		return 0
	}
	return t.ExpiresAt(row)
}

// Get returns the row stored under key. ok is false if the row is absent or has expired.
func (t *Table[R]) Get(m *ExecContext, key string) (row R, ok bool) {
	if row, ok = t.rows[key]; !ok {
		return row, false
	}
	at := t.expiresAt(row)
	return row, at == 0 || at > m.Now
}

// Put stores a row and, if the row expires, schedules its sweep.
func (t *Table[R]) Put(m *ExecContext, key string, row R) {
	if t.rows == nil {
		t.rows = make(map[string]R)
	}

	t.rows[key] = row
	if at := t.expiresAt(row); at != 0 {
		m.ScheduleSweep(key, at)
	}
}

// Delete removes a row.
func (t *Table[R]) Delete(key string) { delete(t.rows, key) }

// MoveTo moves the rows whose keys satisfy moves into child, which must be empty. Models use it to implement Divider.Divide.
func (t *Table[R]) MoveTo(child *Table[R], moves func(key string) bool) {
	child.rows = Extract(t.rows, func(key string, _ R) bool { return moves(key) })
}

// Rows implements Model.
func (t *Table[R]) Rows() int { return len(t.rows) }

// Sweep implements Sweeper.
func (t *Table[R]) Sweep(m *ExecContext, key string) {
	row, ok := t.rows[key]
	if !ok {
		return
	}

	switch at := t.expiresAt(row); {
	case at == 0:
	case at > m.Now:
		m.ScheduleSweep(key, at)
	default:
		delete(t.rows, key)
	}
}
