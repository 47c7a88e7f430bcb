// Package certs loads certificates from PEM files and reloads them when they change.
//
// Changes are found by comparing contents, not by events or modification times. This works no matter how a file is replaced:
// in place, by a rename, or by a new symbolic link as in Kubernetes.
package certs

import (
	"bytes"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"
)

// ReloadInterval is how often nodes and clients call Reload.
const ReloadInterval = time.Second

// ExpiryWarning is the remaining lifetime of a certificate below which a node warns about its expiry.
const ExpiryWarning = 30 * 24 * time.Hour

// Files holds the value that was parsed from the last valid contents of a set of files.
type Files[T any] struct {
	paths    []string
	parse    func(contents [][]byte) (*T, error)
	contents [][]byte // the file contents that current was parsed from
	previous [][]byte // the file contents that the last Reload read
	current  atomic.Pointer[T]
}

func load[T any](parse func([][]byte) (*T, error), paths ...string) (*Files[T], error) {
	f := &Files[T]{paths: paths, parse: parse}
	if _, err := f.Reload(); err != nil {
		return nil, err
	}
	return f, nil
}

// Current returns the last valid contents. It is safe for concurrent use.
func (f *Files[T]) Current() *T { return f.current.Load() }

// Reload reads the files again. After an error, Current is unchanged. Only one goroutine may call Reload at a time.
//
// New contents take effect only after two consecutive calls have read them, because a half-written bundle or chain can look
// valid.
func (f *Files[T]) Reload() (changed bool, err error) {
	contents := make([][]byte, len(f.paths))
	for i, path := range f.paths {
		if contents[i], err = os.ReadFile(path); err != nil {
			return false, err
		}
	}

	stable := f.previous == nil || slices.EqualFunc(contents, f.previous, bytes.Equal)
	f.previous = contents
	if slices.EqualFunc(contents, f.contents, bytes.Equal) {
		return false, nil
	}

	value, err := f.parse(contents)
	if err != nil {
		return false, fmt.Errorf("%s: %w", strings.Join(f.paths, " and "), err)
	}
	if !stable {
		return false, nil
	}

	f.contents = contents
	f.current.Store(value)
	return true, nil
}

// Pair is a certificate with its chain and its private key.
type Pair struct {
	tls.Certificate
	// Expiry is the earliest expiry in the chain.
	Expiry time.Time
}

// LoadPair loads a certificate, optionally followed by intermediates, and its key. The certificate must allow the given usage. A
// reload never replaces a currently valid pair with one that is expired or not yet valid.
func LoadPair(certFile, keyFile string, usage x509.ExtKeyUsage) (*Files[Pair], error) {
	var last *Pair
	return load(func(contents [][]byte) (*Pair, error) {
		p, err := parsePair(contents[0], contents[1], usage)
		if err != nil {
			return nil, err
		}
		if last != nil && last.valid() && !p.valid() {
			return nil, fmt.Errorf("the certificate is only valid from %s to %s", p.Leaf.NotBefore.Format(time.RFC3339), p.Leaf.NotAfter.Format(time.RFC3339))
		}

		last = p
		return p, nil
	}, certFile, keyFile)
}

func (p *Pair) valid() bool {
	now := time.Now()
	return !now.Before(p.Leaf.NotBefore) && !now.After(p.Leaf.NotAfter)
}

func parsePair(cert, key []byte, usage x509.ExtKeyUsage) (*Pair, error) {
	chain, err := parse(cert)
	if err != nil {
		return nil, err
	}

	if allowed := chain[0].ExtKeyUsage; len(allowed) > 0 && !slices.Contains(allowed, usage) && !slices.Contains(allowed, x509.ExtKeyUsageAny) {
		return nil, fmt.Errorf("the certificate lacks the extended key usage %v: nodes and clients need different certificates", usage)
	}

	pair, err := tls.X509KeyPair(cert, key)
	if err != nil {
		return nil, err
	}

	pair.Leaf = chain[0]
	return &Pair{Certificate: pair, Expiry: Expiry(chain)}, nil
}

// Bundle is a set of trusted certificate authorities.
type Bundle struct {
	Pool *x509.CertPool
	// Expiry is the earliest expiry of the authorities.
	Expiry time.Time
}

// LoadBundle reads the certificates of one or more authorities.
func LoadBundle(file string) (*Files[Bundle], error) {
	return load(func(contents [][]byte) (*Bundle, error) {
		list, err := parse(contents[0])
		if err != nil {
			return nil, err
		}
		return &Bundle{Pool: Pool(list), Expiry: Expiry(list)}, nil
	}, file)
}

// Pool returns a pool of the certificates.
func Pool(list []*x509.Certificate) *x509.CertPool {
	pool := x509.NewCertPool()
	for _, c := range list {
		pool.AddCert(c)
	}
	return pool
}

// Expiry returns the earliest expiry of the certificates in list, which must not be empty.
func Expiry(list []*x509.Certificate) time.Time {
	return slices.MinFunc(list, func(a, b *x509.Certificate) int { return a.NotAfter.Compare(b.NotAfter) }).NotAfter
}

// parse returns the certificates in text, or an error if there are none. Unlike the standard library, it rejects a truncated PEM
// block, because the file may be half written.
func parse(text []byte) (list []*x509.Certificate, _ error) {
	for {
		var block *pem.Block
		block, text = pem.Decode(text)
		switch {
		case block == nil && (bytes.HasPrefix(text, []byte("-")) || bytes.Contains(text, []byte("-----BEGIN"))):
			return nil, errors.New("the last PEM block is incomplete")
		case block == nil && len(list) == 0:
			return nil, errors.New("found no certificate in PEM format")
		case block == nil:
			return list, nil
		case block.Type == "CERTIFICATE":
			c, err := x509.ParseCertificate(block.Bytes)
			if err != nil {
				return nil, err
			}
			list = append(list, c)
		}
	}
}
