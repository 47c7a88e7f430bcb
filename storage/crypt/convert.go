package crypt

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"slices"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/durable"
	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

// stage records the progress of encrypting a plaintext directory. Together, the stage and a file's name determine
// whether that file is encrypted. Each stage is idempotent, so it can be repeated after a crash.
type stage string

const (
	copying  stage = "copying"  // each plaintext file is replaced by an encrypted copy whose name ends in copySuffix
	renaming stage = "renaming" // all files are encrypted, and the copies get the original names
	complete stage = "complete"
)

const copySuffix = ".encrypted"

// Options describes a directory to encrypt.
type Options struct {
	FS   vfs.FS
	Dir  string
	Ring Ring
	// Names lists the files and subdirectories of Dir to encrypt, in order. They need not exist.
	Names []string
	// Copy writes a synced, encrypted copy of a plaintext file. The default is Keys.Copy.
	Copy func(k *Keys, from, to string) error
}

// Open returns the keys of a directory, after re-encrypting them with the ring's primary key if necessary. A plaintext
// directory is encrypted first, which needs enough free space for a copy of its largest file. An interrupted conversion is
// resumed. The caller must hold the directory's lock.
func Open(ctx context.Context, o Options) (*Keys, error) {
	k, err := read(o.FS, o.Dir, o.Ring)
	if err != nil {
		return nil, err
	}

	if k == nil {
		// There is no KeysFile. Check that the files really are plaintext: if KeysFile was lost, they would be encrypted a second time.
		if err := o.walk(ctx, func(path string) error { return CheckUnencrypted(o.FS, path) }); err != nil {
			return nil, err
		}

		k = &Keys{disk: o.FS, dir: o.Dir}
		if err := k.save(o.Ring, copying, random(keyBytes)); err != nil {
			return nil, err
		}
	} else {
		// The previous process may have crashed before KeysFile was durable.
		if err := durable.SyncDir(o.FS.OpenDir, o.Dir); err != nil {
			return nil, err
		}
		if err := k.Rotate(o.Ring); err != nil {
			return nil, err
		}
	}

	if o.Copy == nil {
		o.Copy = (*Keys).Copy
	}

	// Run the stages of the conversion that are not complete yet.
	for _, step := range []struct {
		from, to stage
		visit    func(path string) error
	}{
		{copying, renaming, func(path string) error { return o.replace(k, path) }},
		{renaming, complete, o.rename},
	} {
		if current := k.current.Load(); current.Stage == step.from {
			if err := o.walk(ctx, step.visit); err != nil {
				return nil, fmt.Errorf("encrypt %s: %w", o.Dir, err)
			}
			if err := k.save(o.Ring, step.to, current.keys); err != nil {
				return nil, err
			}
		}
	}

	return k, nil
}

// CheckUnencrypted returns an error if the file at path has an encryption header. It is meant for directories without a
// KeysFile, where such a file means that KeysFile was lost. A missing file is not an error.
func CheckUnencrypted(disk vfs.FS, path string) error {
	start, err := readStart(disk, path, int64(len(magic)))
	switch {
	case errors.Is(err, fs.ErrNotExist):
		return nil
	case string(start) == magic:
		return fmt.Errorf("%w: %s is encrypted, but %s is missing", ErrCorrupt, path, KeysFile)
	}
	return err
}

// replace replaces a plaintext file by its encrypted copy.
func (o Options) replace(k *Keys, path string) error {
	if strings.HasSuffix(path, copySuffix) {
		return nil
	}

	// A copy left by an earlier attempt may be incomplete.
	if err := o.FS.Remove(path + copySuffix); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := o.Copy(k, path, path+copySuffix); err != nil {
		return err
	}

	// The copy must be durable before the original is removed.
	if err := durable.SyncDir(o.FS.OpenDir, o.FS.PathDir(path)); err != nil {
		return err
	}
	return o.FS.Remove(path)
}

func (o Options) rename(path string) error {
	if original, ok := strings.CutSuffix(path, copySuffix); ok {
		return o.FS.Rename(path, original)
	}
	return nil
}

// walk visits the files under Names and their copies, and syncs each directory afterwards. It skips empty files: they
// need no encryption, and opening and closing a lock file would release its lock.
func (o Options) walk(ctx context.Context, visit func(path string) error) error {
	var names []string
	for _, name := range o.Names {
		names = append(names, name, name+copySuffix)
	}
	return o.walkDir(ctx, o.Dir, names, visit)
}

func (o Options) walkDir(ctx context.Context, dir string, names []string, visit func(path string) error) error {
	for _, name := range names {
		path := o.FS.PathJoin(dir, name)
		info, err := o.FS.Stat(path)
		switch {
		case errors.Is(err, fs.ErrNotExist), name == "lost+found":
			continue
		case err != nil:
		case info.IsDir():
			var inside []string
			if inside, err = o.FS.List(path); err == nil {
				slices.Sort(inside)
				err = o.walkDir(ctx, path, inside, visit)
			}
		case info.Size() > 0:
			err = visit(path)
		}

		if err := errors.Join(err, ctx.Err()); err != nil {
			return err
		}
	}

	return durable.SyncDir(o.FS.OpenDir, dir)
}

// Copy writes an encrypted, synced copy of a plaintext file. The copy can be read through FS.
func (k *Keys) Copy(from, to string) error {
	f, err := k.disk.Open(from)
	if err != nil {
		return err
	}
	defer f.Close()
	return privatefile.Write(k.FS(k.disk), to, f)
}
