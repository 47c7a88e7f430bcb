package datadir

import (
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"io/fs"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/node/raftnet"
	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

// keyFile contains the private key that identifies this node to the others. It is created with the data directory and
// never changes.
const keyFile = "node-key.pem"

// openKey reads the node's key, or creates it if the directory has none yet. changed reports whether the identity must
// be saved.
func (id *identity) openKey(filesystem vfs.FS, dir string) (key ed25519.PrivateKey, changed bool, err error) {
	path := filesystem.PathJoin(dir, keyFile)
	text, err := readFile(filesystem, path)
	switch {
	case errors.Is(err, fs.ErrNotExist) && id.Key != "":
		return nil, false, fmt.Errorf("%s is missing, and the node cannot authenticate to its peers without it: %s", path, AdviceLost)
	case errors.Is(err, fs.ErrNotExist):
		if key, err = makeKey(filesystem, dir); err != nil {
			return nil, false, fmt.Errorf("create the node's key: %w", err)
		}
	case err != nil:
		return nil, false, fmt.Errorf("read the node's key: %w", err)
	default:
		if key, err = parseKey(text); err != nil {
			return nil, false, fmt.Errorf("%s is damaged: %w: %s", path, err, AdviceLost)
		}
	}

	public := publicKey(key)
	if id.Key != "" && id.Key != public {
		return nil, false, fmt.Errorf("%s contains the key of another node, not the key recorded in %s: %s", path, identityFile, AdviceLost)
	}

	changed = id.Key == ""
	id.Key = public
	return key, changed, nil
}

func makeKey(filesystem vfs.FS, dir string) (ed25519.PrivateKey, error) {
	_, key, err := ed25519.GenerateKey(nil)
	if err != nil {
		return nil, err
	}

	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		return nil, err
	}
	return key, privatefile.Replace(filesystem, dir, keyFile, pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}))
}

func parseKey(text []byte) (ed25519.PrivateKey, error) {
	block, _ := pem.Decode(text)
	if block == nil {
		return nil, errors.New("no key in PEM format")
	}

	parsed, err := x509.ParsePKCS8PrivateKey(block.Bytes)
	if err != nil {
		return nil, err
	}

	key, ok := parsed.(ed25519.PrivateKey)
	if !ok {
		return nil, fmt.Errorf("the key is a %T, want an Ed25519 key", parsed)
	}
	return key, nil
}

func publicKey(key ed25519.PrivateKey) string {
	return raftnet.EncodePublicKey(key.Public().(ed25519.PublicKey))
}
