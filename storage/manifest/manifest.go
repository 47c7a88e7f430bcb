// Package manifest detects that one of Pebble's manifests has lost records.
//
// A manifest lists the tables and write-ahead logs of a database. If it is truncated or has a damaged record, Pebble
// assumes that a crash cut off the end, and opens the database with an older list. Data that was moved from a log to a
// table since then is missing, because the log was deleted, but the data of later logs is there. In a state database,
// the applied index then covers entries whose changes are missing, and no replay brings them back. In a Raft log, old
// entries and votes replace newer ones.
//
// Therefore the manifest is sealed after each flush, before Pebble deletes the logs that are no longer needed, and
// after changes that are in no log. The seal is a marker file beside the manifest with its length and checksum. Later
// records of the manifest need no seal: they only rearrange tables, or their data is still in the logs.
package manifest

import (
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"io/fs"
	"strconv"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/atomicfs"
)

// ErrCorrupt is returned, wrapped, for a manifest that does not match its seal.
var ErrCorrupt = errors.New("manifest: corrupt")

// MaxBytes is the size at which Pebble should start a new manifest. It is small because sealing reads the whole
// manifest.
const MaxBytes = 1 << 20

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

const sealMarker = "sealed"

// Seal is the seal of one database's manifest. Its methods are safe for concurrent use.
type Seal struct {
	fs     vfs.FS
	dir    string
	mu     sync.Mutex
	marker *atomicfs.Marker // nil before the first Renew
}

// New returns the seal of the database in dir. It does not access the disk.
func New(filesystem vfs.FS, dir string) *Seal { return &Seal{fs: filesystem, dir: dir} }

// Renew seals the manifest with its current content. If this fails, the previous seal stays valid for the part it
// covers.
func (s *Seal) Renew() error {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.marker == nil {
		marker, _, err := atomicfs.LocateMarker(s.fs, s.dir, sealMarker)
		if err != nil {
			return fmt.Errorf("find the seal of the manifest: %w", err)
		}
		s.marker = marker
	}

	found, err := pebble.Peek(s.dir, s.fs)
	if err != nil {
		return fmt.Errorf("find the manifest: %w", err)
	}

	value, err := sealOf(s.fs, found.ManifestFilename, -1)
	if err == nil {
		err = s.marker.Move(value)
	}
	if err == nil {
		err = s.marker.RemoveObsolete()
	}
	if err != nil {
		return fmt.Errorf("seal the manifest: %w", err)
	}

	return nil
}

// Close releases the marker file.
func (s *Seal) Close() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.marker == nil {
		return nil
	}
	return s.marker.Close()
}

// Check returns an error if the manifest has lost records since it was sealed.
func Check(filesystem vfs.FS, dir string) error {
	value, err := atomicfs.ReadMarker(filesystem, dir, sealMarker)
	if errors.Is(err, fs.ErrNotExist) || (err == nil && value == "") {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read the seal of the manifest: %w", err)
	}

	found, err := pebble.Peek(dir, filesystem)
	if err != nil || !found.Exists {
		return err
	}

	name, rest, _ := strings.Cut(value, ".")
	if name != filesystem.PathBase(found.ManifestFilename) {
		return nil // Pebble has started a new manifest since, with everything that this one had
	}

	digits, _, _ := strings.Cut(rest, ".")
	size, err := strconv.ParseInt(digits, 10, 64)
	if err != nil {
		return fmt.Errorf("%w: invalid seal %q", ErrCorrupt, value)
	}

	now, err := sealOf(filesystem, found.ManifestFilename, size)
	if err != nil {
		return fmt.Errorf("check the seal of the manifest: %w", err)
	}
	if now != value {
		return fmt.Errorf("%w: the manifest in %s is damaged: its content is %s, but its seal says %s", ErrCorrupt, dir, now, value)
	}
	return nil
}

// sealOf returns the seal for the first size bytes of a manifest, or for the whole manifest if size is -1. In that case
// it also syncs the manifest, so that a power cut cannot remove what is sealed.
func sealOf(filesystem vfs.FS, path string, size int64) (string, error) {
	f, err := filesystem.Open(path)
	if err != nil {
		return "", err
	}
	defer f.Close()

	if size < 0 {
		info, err := f.Stat()
		if err != nil {
			return "", err
		}

		size = info.Size()
		if err := f.Sync(); err != nil {
			return "", err
		}
	}

	sum := crc32.New(castagnoli)
	n, err := io.Copy(sum, io.LimitReader(f, size))
	if err != nil {
		return "", err
	}
	return fmt.Sprintf("%s.%d.%08x", filesystem.PathBase(path), n, sum.Sum32()), nil
}
