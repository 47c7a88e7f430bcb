package cert

import (
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/internal/certs/authority"
)

// The names of the files in a node's TLS directory (--tls-dir).
const (
	CAFile         = "ca.crt"
	NodeCertFile   = "node.crt"
	NodeKeyFile    = "node.key"
	JoinSecretFile = "join-secret"
)

const (
	// caKeyFile contains the CA's private key together with its certificate, so that a single rename replaces both atomically.
	caKeyFile            = "ca.key"
	nodesDir, clientsDir = "nodes", "clients"
)

// store is the directory of a CA.
type store struct{ dir string }

func (s *store) path(names ...string) string { return filepath.Join(s.dir, filepath.Join(names...)) }

func (s *store) read(name string) ([]byte, error) {
	text, err := os.ReadFile(s.path(name))
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%s does not exist: run holdfast cert init first, or choose the CA's --dir", s.path(name))
	}
	return text, err
}

// authority returns the issuing CA and the bundle of all trusted CA certificates.
func (s *store) authority() (ca *authority.Authority, bundle []byte, err error) {
	key, err := s.read(caKeyFile)
	if err != nil {
		return nil, nil, err
	}

	if bundle, err = s.read(CAFile); err != nil {
		return nil, nil, err
	}
	if ca, err = authority.Parse(slices.Concat(key, bundle), key); err != nil {
		return nil, nil, fmt.Errorf("%s: %w", s.path(caKeyFile), err)
	}
	return ca, bundle, nil
}

// writeBundle replaces CAFile in the CA's directory and in every node and client directory.
func (s *store) writeBundle(bundle []byte) error {
	err := write(s.dir, file{CAFile, bundle})
	for _, kind := range []string{nodesDir, clientsDir} {
		copies, _ := fs.Glob(os.DirFS(s.path(kind)), "*/"+CAFile) // the pattern is valid
		for _, name := range copies {
			err = errors.Join(err, write(filepath.Dir(s.path(kind, name)), file{CAFile, bundle}))
		}
	}
	return err
}

// hostsOf returns the hosts in a node's existing certificate, or just the node's name if it has no certificate yet.
func (s *store) hostsOf(node string) ([]string, error) {
	path := s.path(nodesDir, node, NodeCertFile)
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return []string{node}, nil
	}

	if block, _ := pem.Decode(text); block != nil {
		if c, err := x509.ParseCertificate(block.Bytes); err == nil {
			hosts := c.DNSNames
			for _, ip := range c.IPAddresses {
				hosts = append(hosts, ip.String())
			}
			return hosts, nil
		}
	}

	return nil, fmt.Errorf("cannot read the hosts from %s: list them as %s=HOST,HOST", path, node)
}

type file struct {
	name string
	text []byte
}

// write replaces each file atomically. Only certificates are readable by other users.
func write(dir string, files ...file) error {
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}

	for _, f := range files {
		err := cli.ReplaceFile(filepath.Join(dir, f.name), func(temp *os.File) error {
			if _, err := temp.Write(f.text); err != nil || filepath.Ext(f.name) != ".crt" {
				return err
			}
			return temp.Chmod(0o644)
		})
		if err != nil {
			return err
		}
	}

	return nil
}
