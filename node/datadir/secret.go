package datadir

import (
	"encoding/hex"
	"errors"
	"fmt"
	"io/fs"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

// secretFile contains the cluster's join secret, as hexadecimal digits. Any machine that knows it may join the cluster.
const secretFile = "join-secret"

// secretDigits is the length of a join secret: 32 bytes in hexadecimal.
const secretDigits = 64

func checkSecret(text string) error {
	if b, err := hex.DecodeString(text); err != nil || 2*len(b) != secretDigits {
		return fmt.Errorf("a join secret has %d hexadecimal digits: print the cluster's secret with holdfast debug join-secret on any member, or create one with openssl rand -hex 32", secretDigits)
	}
	return nil
}

// NewJoinSecret returns a random join secret.
func NewJoinSecret() string { return NewID() + NewID() }

// ResolveJoinSecret returns the join secret: the given secret, the stored secret, or a new one if the node is creating a cluster.
// It returns "" if the node is about to join and was given no secret.
func (d *Dir) ResolveJoinSecret(given string, createsCluster bool) (string, error) {
	given = strings.TrimSpace(given)
	if given != "" {
		if err := checkSecret(given); err != nil {
			return "", err
		}
	}

	isMember := d.ClusterID() != ""
	if !isMember && !createsCluster {
		return given, nil // the secret is stored only after the cluster has accepted it
	}

	path := d.path(secretFile)
	stored, err := readSecret(d.keys.FS(d.disk), path, d.keys != nil)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return "", err
	}

	switch {
	case stored != "" && (given == "" || given == stored):
		return stored, nil
	case stored != "" && isMember:
		return "", fmt.Errorf("--join-secret-file does not have the cluster's join secret: omit the flag; to change the secret, stop all nodes, remove %s on each and start them with the new one", path)
	case given == "" && isMember:
		return "", fmt.Errorf("%s is missing: start with --join-secret-file; holdfast debug join-secret prints the secret on another member", path)
	case given == "":
		given = NewJoinSecret()
	}

	return given, d.SaveJoinSecret(given)
}

func readSecret(filesystem vfs.FS, path string, encrypted bool) (string, error) {
	text, err := readFile(filesystem, path)
	if err != nil {
		return "", fmt.Errorf("read the join secret: %w", err)
	}
	if encrypted && len(text) == 0 { // a file that is shorter than the encryption header reads as empty
		return "", fmt.Errorf("%s is truncated or not encrypted: move it out of the data directory and start with --join-secret-file", path)
	}
	return strings.TrimSpace(string(text)), nil
}

// SaveJoinSecret persists the join secret, unless it is empty.
func (d *Dir) SaveJoinSecret(secret string) error {
	if secret == "" {
		return nil
	}
	if err := privatefile.Replace(d.keys.FS(d.disk), d.options.Path, secretFile, []byte(secret+"\n")); err != nil {
		return fmt.Errorf("write the join secret: %w", err)
	}
	return nil
}
