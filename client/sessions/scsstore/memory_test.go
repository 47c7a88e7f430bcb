package scsstore_test

import (
	"context"
	"iter"
	"sync"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/sessions"
)

// memoryStore is an in-memory implementation of scsstore.Sessions.
type memoryStore struct {
	mu      sync.Mutex
	rows    map[sessions.SavedKey]sessions.SavedSession
	dropped map[sessions.SavedKey]bool
}

func newMemoryStore() *memoryStore {
	return &memoryStore{rows: make(map[sessions.SavedKey]sessions.SavedSession), dropped: make(map[sessions.SavedKey]bool)}
}

func (m *memoryStore) Save(ctx context.Context, key sessions.SavedKey, data []byte, expires time.Time) error {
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

func (m *memoryStore) Find(ctx context.Context, token string) ([]byte, bool, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	row, found := m.rows[sessions.KeyOf(token)]
	return row.Data, found && time.Now().Before(row.ExpiresAt), ctx.Err()
}

func (m *memoryStore) Drop(ctx context.Context, key sessions.SavedKey) (bool, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	_, found := m.rows[key]
	delete(m.rows, key)
	m.dropped[key] = m.dropped[key] || found
	return found, ctx.Err()
}

func (m *memoryStore) Scan(ctx context.Context) iter.Seq2[sessions.SavedSession, error] {
	return func(yield func(sessions.SavedSession, error) bool) {
		m.mu.Lock()
		defer m.mu.Unlock()

		if ctx.Err() != nil {
			yield(sessions.SavedSession{}, ctx.Err())
			return
		}

		for _, row := range m.rows {
			if time.Now().Before(row.ExpiresAt) && !yield(row, nil) {
				return
			}
		}
	}
}
