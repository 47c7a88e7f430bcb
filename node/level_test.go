package node

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

func TestOlderProgramsRefuseADirectoryOnceTheLevelHasRisen(t *testing.T) {
	disk := vfs.NewMem()
	n := &Node{cfg: Config{FS: disk}, log: testLogger("n1"), identity: identity{NodeID: newID(), RaftLog: logPebble}}
	if err := n.identity.save(disk, ""); err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		level        int
		level3, this bool // whether these programs accept the directory
	}{{3, true, true}, {fsm.Level, false, true}, {3, false, true}, {fsm.Level + 1, false, false}} {
		if err := n.keepLevel(step.level); err != nil {
			t.Fatal(err)
		}
		var raw identity
		b, _ := readFile(disk, identityFile)
		if err := json.Unmarshal(b, &raw); err != nil || (raw.RaftLog == logPebble) != step.level3 {
			t.Errorf("%+v: a program of level 3 reads the format %q (%v)", step, raw.RaftLog, err)
		}
		id, _, err := loadIdentity(disk, "")
		if step.this && id != n.identity {
			t.Errorf("%+v: got %+v (%v), want %+v", step, id, err, n.identity)
		}
		if !step.this && (err == nil || !strings.Contains(err.Error(), "start the newer version")) {
			t.Errorf("%+v: got error %v, want a refusal with advice", step, err)
		}
	}
}

func TestTheLevelOfAClusterIsStoredAndDoesNotFall(t *testing.T) {
	dir := t.TempDir()
	n := startTestNode(t, "n1", dir, "")
	defer n.Close()
	eventually(t, "the level of this build", func() bool { return n.level.Load() == fsm.Level })
	if id, _, err := loadIdentity(vfs.Default, dir); id.Level != fsm.Level {
		t.Errorf("the directory has level %d (%v), want %d", id.Level, err, fsm.Level)
	}
	for _, older := range []catalog.Node{n.record(), {ID: "new", Name: "new", Peer: "127.0.0.1:1"}} {
		older.Level = fsm.Level - 1
		_, err := n.command(t.Context(), catalog.Call(catalog.OpPutNode, older))
		if err == nil || !strings.Contains(err.Error(), "install the version") {
			t.Errorf("node %s: got error %v, want a refusal with advice", older.Name, err)
		}
	}
}
