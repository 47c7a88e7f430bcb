package datadir

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/fsm"
)

func TestOlderProgramsRefuseADirectoryOnceTheLevelHasRisen(t *testing.T) {
	disk := vfs.NewMem()
	d, err := Open(t.Context(), Options{Path: "data", FS: disk, MayBeNew: true})
	if err != nil {
		t.Fatal(err)
	}
	for _, step := range []struct {
		level        int
		level3, this bool // whether these programs accept the directory
	}{{3, true, true}, {fsm.Level, false, true}, {3, false, true}, {fsm.Level + 1, false, false}} {
		if err := d.KeepLevel(step.level); err != nil {
			t.Fatal(err)
		}
		var raw identity
		b, _ := readFile(disk, d.path(identityFile))
		if err := json.Unmarshal(b, &raw); err != nil || (raw.RaftLog == logPebble) != step.level3 {
			t.Errorf("%+v: a program of level 3 reads the format %q (%v)", step, raw.RaftLog, err)
		}
		id, _, err := loadIdentity(disk, "data")
		if step.this && id != *d.identity.Load() {
			t.Errorf("%+v: got %+v (%v), want %+v", step, id, err, *d.identity.Load())
		}
		if !step.this && (err == nil || !strings.Contains(err.Error(), "start the newer version")) {
			t.Errorf("%+v: got error %v, want a refusal with advice", step, err)
		}
	}
}
