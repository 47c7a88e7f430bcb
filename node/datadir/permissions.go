package datadir

import (
	"fmt"
	"io/fs"
	"os"
	"slices"

	"github.com/holdfastdb/holdfast/storage/crypt"
)

// ownFiles lists the files and subdirectories that are expected at the top level of a data directory. A file that is being replaced
// ends with .new.
var ownFiles = []string{
	stateDir, raftDir, catalogDir, identityFile, clockFile, keyFile, secretFile, crypt.KeysFile,
	identityFile + ".new", clockFile + ".new", keyFile + ".new", secretFile + ".new", crypt.KeysFile + ".new", "lost+found",
	reportFile, reportFile + ".new", LineageFile, LineageFile + ".new",
}

// protect denies other users access to an existing data directory. If the directory contains unrelated files, its mode is
// left alone, because it may be a home directory or the root of a disk.
func (d *Dir) protect() error {
	dir := d.options.Path
	info, err := os.Stat(dir)
	if err != nil {
		return fmt.Errorf("data directory: %w", err)
	}

	if uid, ok := ownerOf(info); ok && uid != os.Geteuid() {
		d.options.Logger.Warn("the data directory belongs to another user, who can read and change all data: make the user of this process its owner",
			"dir", dir, "owner", uid, "user", os.Geteuid())
	}

	if info.Mode().Perm()&0o077 == 0 {
		return nil
	}

	entries, err := os.ReadDir(dir)
	if err != nil {
		return fmt.Errorf("data directory: %w", err)
	}

	if i := slices.IndexFunc(entries, func(e fs.DirEntry) bool { return !slices.Contains(ownFiles, e.Name()) }); i >= 0 {
		d.options.Logger.Warn("other users may read the data directory, and its mode was not changed because it contains other files: give the node a directory of its own",
			"dir", dir, "mode", info.Mode().String(), "file", entries[i].Name())
		return nil
	}

	if err := os.Chmod(dir, 0o700); err != nil {
		d.options.Logger.Warn("other users may read the data directory: set its mode to 0700", "dir", dir, "mode", info.Mode().String(), "error", err)
	}
	return nil
}
