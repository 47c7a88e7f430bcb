// Package backup reads and writes backups. A directory holds the backups of one cluster:
//
//	manifests/ID.json   what one backup consists of; written last, atomically
//	chunks/ab/abcd…     compressed rows, named by the hash of their content, and shared by backups
//	tmp/                files that are not complete yet
//	lock                shared by readers and writers, exclusive for Prune
//
// Each backup is complete by itself, but stores only the chunks that the directory lacks. Manifests are never encrypted,
// so List and Prune need no keys. In an encrypted backup, they are authenticated.
package backup

import (
	"cmp"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"
	"unicode"
)

// Errors are returned wrapped.
var (
	ErrNotFound = errors.New("no backup found")
	ErrCorrupt  = errors.New("the backup is damaged")
	ErrTooNew   = errors.New("the backup has a newer format: use a newer version of holdfast")
	ErrKey      = errors.New("the keys do not fit the backup")
	ErrMixed    = errors.New("the backup does not belong in this directory")
	ErrBusy     = errors.New("a backup in the directory is being written or read: try again later")
)

// format is the version of manifests and chunks.
const format = 1

// maxIndex is half of what a restore accepts. A restored cluster counts on from the index, and its own backups must be
// accepted too.
const maxIndex = 1 << 52

// Manifest describes a backup.
type Manifest struct {
	// ID starts with the time of creation, so ids sort by age.
	ID        string    `json:"id"`
	Created   time.Time `json:"created"`
	ClusterID string    `json:"clusterId"`
	// Version is the version of the node that made the backup. Level is the feature level of its cluster.
	Version string `json:"version"`
	Level   int    `json:"level"`
	// Bucket is the cluster's --bucket. It is empty if there was none, and in backups of nodes below feature level 14.
	Bucket string `json:"bucket,omitempty"`
	// Encryption is nil for a plain backup.
	Encryption *Encryption `json:"encryption,omitempty"`
	Shards     []Shard     `json:"shards"`
}

// Encryption has the secret of a backup, encrypted with a key of the ring.
type Encryption struct {
	Key    uint32 `json:"key"`
	Secret []byte `json:"secret"`
}

// Shard is the state of a Raft group after one log entry. ID 0 is the catalog, which has no slots.
type Shard struct {
	ID    uint32 `json:"id"`
	First uint16 `json:"firstSlot"`
	Last  uint16 `json:"lastSlot"`
	Index uint64 `json:"index"`
	Term  uint64 `json:"term"`
	// Time is the shard time in Unix milliseconds.
	Time  int64  `json:"time"`
	Types []Type `json:"types"`
}

// Type has the rows of a shard whose keys start with the byte ID. Type 0 is mostly the expiry index of all types.
type Type struct {
	ID   uint8  `json:"id"`
	Name string `json:"name"`
	Rows int64  `json:"rows"`
	// Bytes is the size of all keys and values before compression.
	Bytes  int64    `json:"bytes"`
	Chunks []string `json:"chunks"`
}

// Size returns the number of rows, and their size before compression.
func (m *Manifest) Size() (rows, bytes int64) {
	for t := range m.types {
		rows += t.Rows
		bytes += t.Bytes
	}
	return rows, bytes
}

func (m *Manifest) types(yield func(*Type) bool) {
	for _, s := range m.Shards {
		for i := range s.Types {
			if !yield(&s.Types[i]) {
				return
			}
		}
	}
}

// envelope is the content of a manifest's file. SHA256 and MAC cover the exact bytes of Manifest.
type envelope struct {
	Format   int             `json:"format"`
	SHA256   string          `json:"sha256"`
	MAC      string          `json:"mac,omitempty"`
	Manifest json.RawMessage `json:"manifest"`
}

func sum(b []byte) string {
	s := sha256.Sum256(b)
	return hex.EncodeToString(s[:])
}

func isSum(s string) bool {
	return len(s) == 2*sha256.Size && strings.Trim(s, "0123456789abcdef") == ""
}

func encodeManifest(m *Manifest, c *codec) ([]byte, error) {
	body, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	return json.Marshal(envelope{Format: format, SHA256: sum(body), MAC: c.sign(body), Manifest: body})
}

// decodeManifest checks everything that it can without keys.
func decodeManifest(text []byte) (*Manifest, *envelope, error) {
	var e envelope
	switch err := json.Unmarshal(text, &e); {
	case e.Format > format:
		return nil, nil, ErrTooNew
	case err != nil || e.Format != format || e.SHA256 != sum(e.Manifest):
		return nil, nil, fmt.Errorf("%w: the manifest does not match its checksum", ErrCorrupt)
	}

	var m Manifest
	if err := json.Unmarshal(e.Manifest, &m); err != nil {
		return nil, nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}

	if err := m.check(); err != nil {
		return nil, nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return &m, &e, nil
}

// check returns an error unless a cluster could have made the manifest.
func (m *Manifest) check() error {
	if !printable(m.ID + m.ClusterID + m.Version + m.Bucket) {
		return errors.New("invalid id, version or bucket")
	}
	if !m.complete() {
		return errors.New("it does not have the catalog and each slot exactly once")
	}

	for _, s := range m.Shards {
		if s.Index > maxIndex {
			return fmt.Errorf("shard %d has an impossible log index", s.ID)
		}

		for i, t := range s.Types {
			if (i > 0 && t.ID <= s.Types[i-1].ID) || !printable(t.Name) {
				return fmt.Errorf("shard %d has an invalid list of data types", s.ID)
			}

			for _, name := range t.Chunks {
				if !isSum(name) { // it becomes part of a path
					return errors.New("invalid name of a chunk")
				}
			}
		}
	}

	return nil
}

// complete reports whether the catalog comes first, and each slot is in exactly one of the other shards.
func (m *Manifest) complete() bool {
	if len(m.Shards) == 0 || m.Shards[0].ID != 0 {
		return false
	}

	next := 0
	for _, s := range slices.SortedFunc(slices.Values(m.Shards[1:]), func(a, b Shard) int { return cmp.Compare(a.First, b.First) }) {
		if s.ID == 0 || int(s.First) != next || s.Last < s.First {
			return false
		}
		next = int(s.Last) + 1
	}
	return next == math.MaxUint16+1
}

// printable reports whether a text is safe to show in a terminal.
func printable(s string) bool { return !strings.ContainsFunc(s, unicode.IsControl) }
