package main

import (
	"crypto/pbkdf2"
	"crypto/rand"
	"crypto/sha256"
	"crypto/subtle"
	"errors"
	"sync"
)

// hashIterations is OWASP's recommendation for PBKDF2 with SHA-256.
const hashIterations = 600_000

var errTaken = errors.New("the e-mail address is taken")

// accounts stands in for your user database. It keeps password hashes in memory.
type accounts struct {
	iterations int

	mu      sync.Mutex
	byEmail map[string]account
}

type account struct{ salt, hash []byte }

func newAccounts(iterations int) *accounts {
	return &accounts{iterations: iterations, byEmail: map[string]account{}}
}

func (a *accounts) create(email, password string) error {
	salt := []byte(rand.Text())
	hash, err := pbkdf2.Key(sha256.New, password, salt, a.iterations, sha256.Size)
	if err != nil {
		return err
	}

	a.mu.Lock()
	defer a.mu.Unlock()

	if _, ok := a.byEmail[email]; ok {
		return errTaken
	}
	a.byEmail[email] = account{salt: salt, hash: hash}
	return nil
}

func (a *accounts) verify(email, password string) (bool, error) {
	a.mu.Lock()
	stored := a.byEmail[email] // an unknown address has an empty hash, which matches no password
	a.mu.Unlock()

	hash, err := pbkdf2.Key(sha256.New, password, stored.salt, a.iterations, sha256.Size)
	if err != nil {
		return false, err
	}
	return subtle.ConstantTimeCompare(hash, stored.hash) == 1, nil
}
