package scsstore_test

import (
	"cmp"
	"context"
	"iter"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// memoryStore is an in-memory implementation of the saved sessions of scsstore.Sessions.
type memoryStore struct {
	*sessions.Service // nil: the methods for users must not be called

	mu      sync.Mutex
	rows    map[sessions.SavedKey]sessions.SavedSession
	dropped map[sessions.SavedKey]bool
}

func newMemoryStore() *memoryStore {
	return &memoryStore{rows: make(map[sessions.SavedKey]sessions.SavedSession), dropped: make(map[sessions.SavedKey]bool)}
}

func (m *memoryStore) PutSaved(ctx context.Context, key sessions.SavedKey, data []byte, expires time.Time) error {
	m.mu.Lock()
	defer m.mu.Unlock()

	before, found := m.rows[key]
	switch {
	case ctx.Err() != nil:
		return ctx.Err()
	case m.dropped[key], found && !time.Now().Before(before.ExpiresAt):
		return client.ErrConflict
	}

	m.rows[key] = sessions.SavedSession{Key: key, Data: data, ExpiresAt: expires}
	return nil
}

func (m *memoryStore) GetSaved(ctx context.Context, token string) (*sessions.SavedSession, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	row, found := m.rows[sessions.KeyOf(token)]
	if !found || !time.Now().Before(row.ExpiresAt) {
		return nil, cmp.Or(ctx.Err(), client.ErrNotFound)
	}
	return &row, ctx.Err()
}

func (m *memoryStore) DeleteSaved(ctx context.Context, key sessions.SavedKey) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, found := m.rows[key]
	delete(m.rows, key)
	if !found {
		return cmp.Or(ctx.Err(), client.ErrNotFound)
	}

	m.dropped[key] = true
	return ctx.Err()
}

func (m *memoryStore) ListSaved(ctx context.Context) iter.Seq2[*sessions.SavedSession, error] {
	return func(yield func(*sessions.SavedSession, error) bool) {
		m.mu.Lock()
		defer m.mu.Unlock()

		if ctx.Err() != nil {
			yield(nil, ctx.Err())
			return
		}

		for _, row := range m.rows {
			if time.Now().Before(row.ExpiresAt) && !yield(&row, nil) {
				return
			}
		}
	}
}
