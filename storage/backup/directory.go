package backup

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/gofrs/flock"
)

const (
	manifestsDir = "manifests"
	chunksDir    = "chunks"
	tmpDir       = "tmp"

	// maxManifest limits the size of a manifest file, in bytes.
	maxManifest = 1 << 30
	// lockRetry is how often readers and writers retry the directory's lock while Prune holds it.
	lockRetry = 50 * time.Millisecond
)

func manifestPath(dir, id string) string { return filepath.Join(dir, manifestsDir, id+".json") }

func chunkPath(dir, name string) string { return filepath.Join(dir, chunksDir, name[:2], name) }

// newLock returns the lock of a directory. The operating system releases it if the process dies.
func newLock(dir string, flag int) *flock.Flock {
	return flock.New(filepath.Join(dir, "lock"), flock.SetFlag(flag))
}

// IDs returns the ids of the backups in a directory, oldest first. If there are none, it returns ErrNotFound.
func IDs(dir string) ([]string, error) {
	files, err := os.ReadDir(filepath.Join(dir, manifestsDir))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}

	var ids []string
	for _, f := range files {
		if id, ok := strings.CutSuffix(f.Name(), ".json"); ok && !strings.HasPrefix(f.Name(), ".") {
			ids = append(ids, id)
		}
	}

	if len(ids) == 0 {
		return nil, fmt.Errorf("%w in %s", ErrNotFound, dir)
	}
	return ids, nil
}

// List returns the backups of a directory, oldest first. If some manifests cannot be read, it returns the others and
// an error. It does not verify the manifests' MACs.
func List(dir string) ([]*Manifest, error) {
	ids, failed := IDs(dir)
	var list []*Manifest
	for _, id := range ids {
		if m, _, err := readManifest(dir, id); err == nil {
			list = append(list, m)
		} else {
			failed = errors.Join(failed, err)
		}
	}
	return list, failed
}

func readManifest(dir, id string) (*Manifest, *envelope, error) {
	path := manifestPath(dir, id)
	text, err := readFile(path, maxManifest)
	if err != nil {
		return nil, nil, err
	}

	m, e, err := decodeManifest(text)
	if err == nil && m.ID != id {
		err = fmt.Errorf("%w: this is the manifest of %q", ErrCorrupt, m.ID)
	}
	if err != nil {
		return nil, nil, fmt.Errorf("%s: %w", path, err)
	}
	return m, e, nil
}

func readChunk(dir, name string, c *codec) ([]byte, error) {
	stored, err := readFile(chunkPath(dir, name), maxChunk)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("%w: chunk %s is missing", ErrCorrupt, name)
	}
	if err != nil {
		return nil, err
	}
	return c.decode(name, stored)
}

// readFile reads a regular file of at most limit bytes.
func readFile(path string, limit int64) ([]byte, error) {
	if info, err := os.Stat(path); err == nil && (info.Size() > limit || !info.Mode().IsRegular()) {
		return nil, fmt.Errorf("%w: %s is too large, or not a file", ErrCorrupt, path)
	}
	return os.ReadFile(path)
}

// writeFile creates or replaces a file atomically. The file is durable only once the caller has synced its directory.
func writeFile(dir, path string, content []byte) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o700); err != nil {
		return err
	}

	f, err := os.CreateTemp(filepath.Join(dir, tmpDir), "*.partial")
	if err != nil {
		return err
	}

	_, err = f.Write(content)
	if err = errors.Join(err, f.Sync(), f.Close()); err == nil {
		err = os.Rename(f.Name(), path)
	}
	if err != nil {
		return errors.Join(err, os.Remove(f.Name()))
	}
	return nil
}
