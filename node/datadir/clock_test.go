package datadir

import (
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
)

func TestClockOffsetSurvivesPowerLoss(t *testing.T) {
	disk := vfs.NewCrashableMem()
	if err := makeDir(disk, "data"); err != nil {
		t.Fatal(err)
	}

	for _, want := range []time.Duration{time.Hour, -16700 * time.Millisecond, 0} {
		if err := newDir(Options{Path: "data", FS: disk}).SaveClockOffset(want); err != nil {
			t.Fatal(err)
		}
		afterCut := newDir(Options{Path: "data", FS: disk.CrashClone(vfs.CrashCloneCfg{})})
		if got, err := afterCut.LoadClockOffset(); got != want || err != nil {
			t.Errorf("%v, %v, want %v", got, err, want)
		}
	}
}
