// Package password hashes and verifies the passwords of short links with bcrypt.
package password

import (
	"context"
	"fmt"
	"runtime"

	"golang.org/x/crypto/bcrypt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

const (
	// MaxBytes is the maximum length of a password; bcrypt does not read beyond it.
	MaxBytes = 72
	// maxCost is the highest bcrypt cost of an imported hash. It bounds the CPU time of a visitor's password attempt.
	maxCost   = 12
	hashBytes = 60 // length of a bcrypt hash
)

// Hasher limits concurrent bcrypt work to a quarter of the processors (at least one), so that it does not slow down other
// requests.
type Hasher struct{ semaphore chan struct{} }

// New returns a Hasher.
func New() *Hasher { return &Hasher{make(chan struct{}, max(1, runtime.GOMAXPROCS(0)/4))} }

func (h *Hasher) acquire(ctx context.Context) error {
	select {
	case h.semaphore <- struct{}{}:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("%w: too many passwords at the same time", fsm.ErrOverloaded)
	}
}

// Hash returns a salted hash of a password, or "" for an empty one.
func (h *Hasher) Hash(ctx context.Context, password string) (string, error) {
	if err := serve.CheckLongText("password", password, MaxBytes); err != nil || password == "" {
		return "", err
	}
	if err := h.acquire(ctx); err != nil {
		return "", err
	}

	defer func() { <-h.semaphore }()
	hash, err := bcrypt.GenerateFromPassword([]byte(password), bcrypt.DefaultCost)
	return string(hash), err
}

// Verify reports whether a password matches a hash. It returns an error only if ctx is done while it waits for a concurrency
// slot.
func (h *Hasher) Verify(ctx context.Context, hash, password string) (bool, error) {
	if err := h.acquire(ctx); err != nil {
		return false, err
	}
	defer func() { <-h.semaphore }()
	valid := serve.CheckLongText("password", password, MaxBytes) == nil
	return valid && bcrypt.CompareHashAndPassword([]byte(hash), []byte(password)) == nil, nil
}

// CheckHash returns an error if a hash from another system cannot be used.
func CheckHash(hash string) error {
	if cost, err := bcrypt.Cost([]byte(hash)); err != nil || cost > maxCost || len(hash) != hashBytes {
		return serve.Invalidf("password_hash: use a bcrypt hash with a cost of at most %d", maxCost)
	}
	return serve.CheckText("password_hash", hash)
}
