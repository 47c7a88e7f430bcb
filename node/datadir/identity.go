package datadir

import (
	"crypto/rand"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"io/fs"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

// identity is the content of node.json, which says which node owns the directory. A node with a new directory gets a new
// id. Ids are never reused, because a node that has lost its Raft state could vote twice in a term.
type identity struct {
	NodeID string `json:"node_id"`
	// ClusterID is empty until the node belongs to a cluster.
	ClusterID string `json:"cluster_id,omitempty"`
	// Recovering is the confirmation code of the recovery plan while a recovery is modifying the directory.
	Recovering string `json:"recovering,omitempty"`
	// RaftLog is the format of the shards' Raft logs. With another format the node would find neither its logs nor its
	// votes.
	RaftLog string `json:"raft_log,omitempty"`
	// Key is the public key for the private key in keyFile.
	Key string `json:"key,omitempty"`
	// Level is the highest feature level at which this node has seen its cluster. It may be 0 in old directories; see checkNotTooOld.
	Level int `json:"level,omitempty"`
	// MinLevel is the fsm.MinLevel of the last binary that verified that the directory contains no older data.
	MinLevel int `json:"min_level,omitempty"`
}

// The formats of Raft logs, as they are called in identity.RaftLog and on the command line.
const (
	logPebble = "pebble"
	logBolt   = "boltdb"
)

// useLog returns an error if the directory uses a different log format. changed reports whether the format was recorded
// for the first time, in which case the identity must be saved.
func (id *identity) useLog(kind string) (changed bool, err error) {
	switch id.RaftLog {
	case kind:
		return false, nil
	case "":
		id.RaftLog = kind
		return true, nil
	}

	return false, fmt.Errorf("this data directory has Raft logs of the format %s, not %s: start with --raft-log=%s, or as a new node with an empty directory",
		id.RaftLog, kind, id.RaftLog)
}

const identityFile = "node.json"

// HasNode reports whether dir, on the real file system, has been used by a node.
func HasNode(dir string) bool {
	_, err := vfs.Default.Stat(vfs.Default.PathJoin(dir, identityFile))
	return err == nil
}

// NewID returns 128 random bits in hexadecimal.
func NewID() string {
	var b [16]byte
	_, _ = rand.Read(b[:]) // never fails: crypto/rand stops the process instead
	return hex.EncodeToString(b[:])
}

// loadIdentity reads the identity of a data directory. If there is none, found is false and the identity has a new id.
func loadIdentity(filesystem vfs.FS, dir string) (id identity, found bool, err error) {
	path := filesystem.PathJoin(dir, identityFile)
	b, err := readFile(filesystem, path)
	if errors.Is(err, fs.ErrNotExist) {
		return identity{NodeID: NewID()}, false, nil
	}
	if err != nil {
		return identity{}, false, fmt.Errorf("read %s: %w", path, err)
	}

	id, err = parseIdentity(b)
	if errors.Is(err, errNoChecksum) {
		return identity{}, false, errTooOld(dir)
	}
	if err != nil {
		return identity{}, false, fmt.Errorf("%s is damaged: %w: %s", path, err, AdviceLost)
	}

	if id.Level > fsm.Level {
		return identity{}, false, fmt.Errorf("data directory %s has data of feature level %d, but this binary has level %d: "+
			"start the newer version again; to go back, restore a backup from before the upgrade into a new cluster", dir, id.Level, fsm.Level)
	}
	return id, true, nil
}

// identityWithChecksum is the content of the identity file. Without the checksum, a flipped bit could change the node's id
// or its cluster id.
type identityWithChecksum struct {
	identity
	Checksum string `json:"checksum,omitempty"`
}

// checksumOf returns the CRC-32C of all fields except the checksum, encoded as compact JSON with sorted keys. It also covers unknown
// fields written by later versions.
func checksumOf(b []byte) (string, error) {
	var fields map[string]any
	if err := json.Unmarshal(b, &fields); err != nil {
		return "", err
	}

	delete(fields, "checksum")
	canonical, err := json.Marshal(fields)
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%08x", crc32.Checksum(canonical, crc32.MakeTable(crc32.Castagnoli))), nil
}

// errNoChecksum means that the identity file has no checksum, because a binary older than fsm.MinLevel wrote it.
var errNoChecksum = errors.New("no checksum")

func parseIdentity(b []byte) (identity, error) {
	var file identityWithChecksum
	if err := json.Unmarshal(b, &file); err != nil {
		return identity{}, err
	}

	sum, err := checksumOf(b)
	switch {
	case err != nil:
		return identity{}, err
	case file.Checksum == "" && file.Level == 0 && len(file.NodeID) == 32:
		return identity{}, errNoChecksum
	case file.Checksum != sum:
		return identity{}, fmt.Errorf("checksum is %s, want %s", file.Checksum, sum)
	case len(file.NodeID) != 32:
		return identity{}, fmt.Errorf("node_id has %d digits, want 32", len(file.NodeID))
	}

	file.RaftLog = strings.TrimSuffix(file.RaftLog, upgradedSuffix)
	return file.identity, nil
}

// save stores the identity. After a crash, the file has either the old or the new content.
func (id identity) save(filesystem vfs.FS, dir string) error {
	if id.Level >= fsm.MinLevel {
		id.RaftLog += upgradedSuffix
	}

	b, err := json.Marshal(id)
	if err != nil {
		return fmt.Errorf("encode the node's identity: %w", err)
	}

	file := identityWithChecksum{identity: id}
	if file.Checksum, err = checksumOf(b); err != nil {
		return fmt.Errorf("encode the node's identity: %w", err)
	}

	if b, err = json.MarshalIndent(file, "", "  "); err != nil {
		return fmt.Errorf("encode the node's identity: %w", err)
	}
	if err := privatefile.Replace(filesystem, dir, identityFile, append(b, '\n')); err != nil {
		return fmt.Errorf("write the node's identity: %w", err)
	}
	return nil
}

// checkRecovered returns an error if a recovery was started but not completed.
func (id *identity) checkRecovered() error {
	if id.Recovering == "" {
		return nil
	}
	return fmt.Errorf("the recovery of this data directory was interrupted: repeat holdfast cluster recover with the same reports and --confirm %s", id.Recovering)
}
