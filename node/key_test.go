package node

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm/catalog"
)

func TestTheKeyNeverChanges(t *testing.T) {
	disk := vfs.NewCrashableMem()
	if err := makeDir(disk, "data"); err != nil {
		t.Fatal(err)
	}
	id := identity{NodeID: newID()}
	key, changed, err := id.openKey(disk, "data")
	if err != nil || !changed || id.Key != publicKey(key) {
		t.Fatalf("made %v, %v, %v", id.Key, changed, err)
	}
	left := disk.CrashClone(vfs.CrashCloneCfg{})
	for name, id := range map[string]identity{"after a restart": id, "before the identity was written": {NodeID: id.NodeID}} {
		again, changed, err := id.openKey(left, "data")
		if err != nil || !again.Equal(key) || changed != strings.HasPrefix(name, "before") {
			t.Errorf("%s: another key %v, changed %v, %v", name, !again.Equal(key), changed, err)
		}
	}
}

func TestAKeyThatIsNotTheNodesIsRefused(t *testing.T) {
	disk := vfs.NewMem()
	owner := identity{NodeID: newID()}
	if _, _, err := owner.openKey(disk, ""); err != nil {
		t.Fatal(err)
	}
	stranger := identity{NodeID: newID(), Key: "another"}
	if _, _, err := stranger.openKey(disk, ""); err == nil || !strings.Contains(err.Error(), "another node") {
		t.Errorf("the key of another node: %v", err)
	}
	if err := disk.Remove(keyFile); err != nil {
		t.Fatal(err)
	}
	if _, _, err := owner.openKey(disk, ""); err == nil || !strings.Contains(err.Error(), "is missing") {
		t.Errorf("no key: %v", err)
	}
	if err := writeSynced(disk, keyFile, []byte("-----")); err != nil {
		t.Fatal(err)
	}
	if _, _, err := owner.openKey(disk, ""); err == nil || !strings.Contains(err.Error(), "is damaged") {
		t.Errorf("half a key: %v", err)
	}
}

func TestOnlyTheOwnerMayReadTheKey(t *testing.T) {
	dir := t.TempDir()
	id := identity{NodeID: newID()}
	if _, _, err := id.openKey(vfs.Default, dir); err != nil {
		t.Fatal(err)
	}
	info, err := os.Stat(filepath.Join(dir, keyFile))
	if err != nil || info.Mode().Perm() != 0o600 {
		t.Errorf("its mode is %v, %v", info.Mode(), err)
	}
}

// The node's own copy of the catalog does not say that it was removed, so it must find out from the others.
func TestANodeThatWasRemovedWhileItWasAwayStops(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		dirs := []string{t.TempDir(), t.TempDir(), t.TempDir()}
		nodes := []*Node{l.start("n1", dirs[0], "")}
		for i := 1; i < 3; i++ {
			nodes = append(nodes, l.start(fmt.Sprint("n", i+1), dirs[i], nodes[0].gossip.Addr()))
		}
		eventually(t, "three voters everywhere", func() bool { return allVoters(nodes...) })
		gone := nodes[2].ID()
		if err := nodes[2].Close(); err != nil {
			t.Fatal(err)
		}
		defer nodes[0].Close()
		defer nodes[1].Close()
		eventually(t, "it is removed", func() bool {
			return nodes[0].SetNode(t.Context(), gone, catalog.Removed, true, "a test") == nil
		})
		reasons := make(chan error, 100)
		back := l.start("n3", dirs[2], nodes[0].gossip.Addr(), func(cfg *Config) { cfg.OnFatal = func(err error) { reasons <- err } })
		defer back.Close()
		if reason := <-reasons; !errors.Is(reason, ErrRemoved) {
			t.Errorf("stopped with %v, want ErrRemoved", reason)
		}
	})
}
