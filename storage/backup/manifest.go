// Package backup reads and writes backups. A backup directory is a content-addressed store for the backups of one
// cluster:
//
//	manifests/ID.json   lists the chunks of one backup; written last, atomically
//	chunks/ab/abcd…     compressed rows, named by the hash of their content and shared between backups
//	tmp/                partially written files
//	lock                file lock: shared for readers and writers, exclusive for Prune
//
// Every backup is logically a full backup, but is deduplicated: only chunks that the directory does not have yet are
// written. Chunks are durable before the manifest that refers to them, and Prune deletes manifests before their chunks,
// so a crash never leaves a manifest with missing chunks.
//
// Manifests are never encrypted, so List and Prune need no keys. The manifest of an encrypted backup is authenticated
// with an HMAC.
//
// writer.go creates backups, reader.go and lookup.go read them, and prune.go applies retention. chunk.go and
// manifest.go define the formats.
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

// These errors may be wrapped; test for them with errors.Is.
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

// maxIndex is the highest log index that a manifest may contain. It is half of the highest index that a restore accepts. The
// restored cluster's log continues from the manifest's index, so it needs room to grow.
const maxIndex = 1 << 52

// Manifest describes a backup.
type Manifest struct {
	// ID starts with the time of creation, so ids sort by age.
	ID        string    `json:"id"`
	Created   time.Time `json:"created"`
	ClusterID string    `json:"clusterId"`
	// Version is the Holdfast version of the node that made the backup. Level is the feature level of that node's cluster.
	Version string `json:"version"`
	Level   int    `json:"level"`
	// Bucket is the cluster's --bucket. It is empty if the cluster had no bucket, or if the backup was made by a node below
	// feature level 14.
	Bucket string `json:"bucket,omitempty"`
	// Encryption is nil for an unencrypted backup.
	Encryption *Encryption `json:"encryption,omitempty"`
	Shards     []Shard     `json:"shards"`
}

// Encryption holds the secret from which a backup's keys are derived. Secret is encrypted with the ring key whose ID is Key.
type Encryption struct {
	Key    uint32 `json:"key"`
	Secret []byte `json:"secret"`
}

// Shard describes the state of a Raft group as of the log entry at Index. ID 0 is the catalog, which has no slots.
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

// Type describes the rows of one data type in a shard: those whose first key byte equals ID. The rows with ID 0 are mostly
// the expiry index, which all data types share.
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

// types iterates over the data types of all shards.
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

func sha256Hex(b []byte) string {
	s := sha256.Sum256(b)
	return hex.EncodeToString(s[:])
}

func isSHA256Hex(s string) bool {
	return len(s) == 2*sha256.Size && strings.Trim(s, "0123456789abcdef") == ""
}

func encodeManifest(m *Manifest, c *codec) ([]byte, error) {
	body, err := json.Marshal(m)
	if err != nil {
		return nil, err
	}
	return json.Marshal(envelope{Format: format, SHA256: sha256Hex(body), MAC: c.sign(body), Manifest: body})
}

// decodeManifest parses a manifest file and validates everything except the MAC, which needs the keys.
func decodeManifest(text []byte) (*Manifest, *envelope, error) {
	var e envelope
	switch err := json.Unmarshal(text, &e); {
	case e.Format > format:
		return nil, nil, ErrTooNew
	case err != nil || e.Format != format || e.SHA256 != sha256Hex(e.Manifest):
		return nil, nil, fmt.Errorf("%w: the manifest does not match its checksum", ErrCorrupt)
	}

	var m Manifest
	if err := json.Unmarshal(e.Manifest, &m); err != nil {
		return nil, nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}

	if err := m.validate(); err != nil {
		return nil, nil, fmt.Errorf("%w: %w", ErrCorrupt, err)
	}
	return &m, &e, nil
}

// validate checks the manifest's structure. A manifest is untrusted input.
func (m *Manifest) validate() error {
	if !printable(m.ID + m.ClusterID + m.Version + m.Bucket) {
		return errors.New("invalid id, version or bucket")
	}
	if !m.coversAllSlots() {
		return errors.New("the shards do not cover the catalog and each slot exactly once")
	}

	for _, s := range m.Shards {
		if s.Index > maxIndex {
			return fmt.Errorf("shard %d has an impossible log index", s.ID)
		}

		for i, t := range s.Types {
			unsorted := i > 0 && t.ID <= s.Types[i-1].ID
			if unsorted || !printable(t.Name) {
				return fmt.Errorf("shard %d has an invalid list of data types", s.ID)
			}

			for _, name := range t.Chunks {
				if !isSHA256Hex(name) { // prevents path traversal
					return errors.New("invalid chunk name")
				}
			}
		}
	}

	return nil
}

// coversAllSlots reports whether the catalog comes first, and each slot is in exactly one of the other shards.
func (m *Manifest) coversAllSlots() bool {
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

// printable reports whether s is free of control characters, and so safe to print to a terminal.
func printable(s string) bool { return !strings.ContainsFunc(s, unicode.IsControl) }
