package datadir

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage"
)

func TestOlderBinariesRejectADirectoryOnceTheLevelHasRisen(t *testing.T) {
	disk := vfs.NewMem()
	d, err := Open(t.Context(), Options{Path: "data", FS: disk, AllowNew: true})
	if err != nil {
		t.Fatal(err)
	}

	for _, step := range []struct {
		level int
		this  bool // whether this binary accepts the directory
	}{{fsm.Level, true}, {fsm.Level - 1, true}, {fsm.Level + 1, false}} {
		if err := d.SaveFeatureLevel(step.level); err != nil {
			t.Fatal(err)
		}

		var raw identity
		b, _ := readFile(disk, d.path(identityFile))
		if err := json.Unmarshal(b, &raw); err != nil || raw.RaftLog != logPebble+upgradedSuffix {
			t.Errorf("%+v: a program below fsm.MinLevel reads the format %q (%v)", step, raw.RaftLog, err)
		}

		id, _, err := loadIdentity(disk, "data")
		if step.this && id != *d.identity.Load() {
			t.Errorf("%+v: got %+v (%v), want %+v", step, id, err, *d.identity.Load())
		}
		if !step.this && (err == nil || !strings.Contains(err.Error(), "start the newer version")) {
			t.Errorf("%+v: got error %v, want a rejection with advice", step, err)
		}
	}
}

// The build from commit b01553cd leaves a directory with a cluster id, but no feature level or topology, if it stops before it has
// read the topology.
func TestAMemberWithoutALevelAndATopologyIsAccepted(t *testing.T) {
	o := Options{Path: "data", FS: vfs.NewMem(), AllowNew: true}
	d, err := Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}

	state, err := storage.Open(storage.Options{FS: o.FS, Dir: d.State().Path})
	if err != nil {
		t.Fatal(err)
	}

	if err := state.Close(); err != nil {
		t.Fatal(err)
	}
	if _, err := d.checkNotTooOld(t.Context(), identity{ClusterID: NewID()}); err != nil {
		t.Errorf("got %v, want no error", err)
	}
}
