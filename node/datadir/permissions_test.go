package datadir

import (
	"bytes"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

// protect calls Dir.protect and returns the mode of the directory and what was logged.
func protect(t *testing.T, dir string) (mode os.FileMode, logged string) {
	t.Helper()
	var lines bytes.Buffer

	d := newDir(Options{Path: dir, Logger: slog.New(slog.NewTextHandler(&lines, nil))})
	if err := d.protect(); err != nil {
		t.Fatal(err)
	}

	info, err := os.Stat(dir)
	if err != nil {
		t.Fatal(err)
	}
	return info.Mode().Perm(), lines.String()
}

func worldReadableDir(t *testing.T) string {
	dir := t.TempDir()
	if err := os.Chmod(dir, 0o755); err != nil {
		t.Fatal(err)
	}
	return dir
}

func TestADirectoryWithOtherFilesKeepsItsMode(t *testing.T) {
	dir := worldReadableDir(t)
	if err := os.WriteFile(filepath.Join(dir, "letter.txt"), nil, 0o600); err != nil {
		t.Fatal(err)
	}

	if mode, logged := protect(t, dir); mode != 0o755 || !strings.Contains(logged, "letter.txt") {
		t.Errorf("mode %o, %q", mode, logged)
	}
}

func TestADataDirectoryOfAnotherUserCausesAWarning(t *testing.T) {
	dir := worldReadableDir(t)
	if err := os.Chown(dir, 12345, -1); err != nil {
		t.Skip("only root can give a directory away:", err)
	}

	if _, logged := protect(t, dir); !strings.Contains(logged, "level=WARN") || !strings.Contains(logged, "owner=12345") {
		t.Errorf("logged %q", logged)
	}
}
