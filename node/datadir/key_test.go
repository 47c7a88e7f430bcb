package datadir

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/durable/privatefile"
)

func TestTheKeyNeverChanges(t *testing.T) {
	disk := vfs.NewCrashableMem()
	if err := makeDir(disk, "data"); err != nil {
		t.Fatal(err)
	}

	id := identity{NodeID: NewID()}
	key, changed, err := id.openKey(disk, "data")
	if err != nil || !changed || id.Key != publicKey(key) {
		t.Fatalf("openKey: public key %v, changed %v, error %v; want a new key", id.Key, changed, err)
	}

	left := disk.CrashClone(vfs.CrashCloneCfg{})
	for name, id := range map[string]identity{"after a restart": id, "before the identity was written": {NodeID: id.NodeID}} {
		again, changed, err := id.openKey(left, "data")
		if err != nil || !again.Equal(key) || changed != strings.HasPrefix(name, "before") {
			t.Errorf("%s: another key %v, changed %v, %v", name, !again.Equal(key), changed, err)
		}
	}
}

func TestForeignMissingOrCorruptKeyIsRejected(t *testing.T) {
	disk := vfs.NewMem()
	owner := identity{NodeID: NewID()}
	if _, _, err := owner.openKey(disk, ""); err != nil {
		t.Fatal(err)
	}

	other := identity{NodeID: NewID(), Key: "another"}
	if _, _, err := other.openKey(disk, ""); err == nil || !strings.Contains(err.Error(), "another node") {
		t.Errorf("the key of another node: %v", err)
	}

	if err := disk.Remove(keyFile); err != nil {
		t.Fatal(err)
	}
	if _, _, err := owner.openKey(disk, ""); err == nil || !strings.Contains(err.Error(), "is missing") {
		t.Errorf("no key: %v", err)
	}
	if err := privatefile.Write(disk, keyFile, strings.NewReader("-----")); err != nil {
		t.Fatal(err)
	}
	if _, _, err := owner.openKey(disk, ""); err == nil || !strings.Contains(err.Error(), "is damaged") {
		t.Errorf("truncated key file: %v", err)
	}
}

func TestOnlyTheOwnerMayReadTheKey(t *testing.T) {
	dir := t.TempDir()
	id := identity{NodeID: NewID()}
	if _, _, err := id.openKey(vfs.Default, dir); err != nil {
		t.Fatal(err)
	}

	info, err := os.Stat(filepath.Join(dir, keyFile))
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("its mode is %v, %v", info.Mode(), err)
	}
}
