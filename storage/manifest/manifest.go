// Package manifest detects truncation and corruption of a Pebble manifest.
//
// The manifest lists the tables and write-ahead logs (WALs) of a database. If it is truncated or contains a corrupt
// record, Pebble assumes a torn write and opens the database with an older list. Data that was flushed after that older list
// was written is then missing, because its WAL has been deleted, while the data in newer WALs is present. In a state
// database, Raft entries whose changes are lost then appear to be applied, so they are never replayed. In a Raft log, stale
// entries and votes replace newer ones.
//
// To detect this, the package maintains a seal: a marker file next to the manifest that records the manifest's name,
// length and CRC-32C. Callers renew the seal after each flush, before Pebble deletes the obsolete WALs, and after each
// operation that bypasses the WAL, such as an ingest. Manifest records appended since the last renewal need no protection:
// either they only rearrange tables, or their data is still in a WAL.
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

// wholeFile is the size argument that makes sealOf cover the entire manifest.
const wholeFile = -1

// Seal maintains the marker file that records the length and checksum of one database's manifest. Its methods are safe for
// concurrent use.
type Seal struct {
	fs  vfs.FS
	dir string

	mu     sync.Mutex       // guards marker and serializes Renew
	marker *atomicfs.Marker // nil before the first Renew
}

// New returns the seal of the database in dir. It does not access the disk.
func New(filesystem vfs.FS, dir string) *Seal { return &Seal{fs: filesystem, dir: dir} }

// Renew syncs the manifest and records its current length and checksum. On failure, the previous seal remains valid for the prefix
// that it covers.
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

	value, err := sealOf(s.fs, found.ManifestFilename, wholeFile)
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

// Check returns an error that wraps ErrCorrupt if the manifest no longer matches its seal. A database without a seal
// passes. Call Check before pebble.Open.
func Check(filesystem vfs.FS, dir string) error {
	value, err := atomicfs.ReadMarker(filesystem, dir, sealMarker)
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	if err != nil {
		return fmt.Errorf("read the seal of the manifest: %w", err)
	}
	if value == "" {
		return nil
	}

	found, err := pebble.Peek(dir, filesystem)
	if err != nil {
		return err
	}
	if !found.Exists {
		return nil
	}

	name, rest, _ := strings.Cut(value, ".")
	if name != filesystem.PathBase(found.ManifestFilename) {
		return nil // Pebble has since rotated to a new manifest, which supersedes the sealed one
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

// sealOf returns the seal, "name.length.checksum", for the first size bytes of a manifest. With wholeFile it also syncs
// the manifest, so that a power loss cannot remove sealed bytes.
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
