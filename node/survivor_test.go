package node

import (
	"errors"
	"reflect"
	"strings"
	"sync"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/node/datadir"
	"github.com/holdfastdb/holdfast/node/recovery"
)

func TestARecoveryCanBeRepeatedAfterAPowerCutAtAnySync(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		must := func(err error) {
			t.Helper()
			if err != nil {
				t.Fatal(err)
			}
		}
		on := func(disk vfs.FS) func(*Config) { return func(c *Config) { c.FS, c.Shards = disk, 1 } }
		config := func(disk vfs.FS) Config { return Config{Dir: "data", FS: disk, Types: []fsm.Type{limits.Type()}} }
		newerDisk := vfs.NewCrashableMem()
		a := l.start("a", "data", "", on(newerDisk))
		b := l.start("b", "data", a.GossipAddr(), on(vfs.NewMem()))
		eventually(t, "two voters", func() bool { return allVoters(a, b) })
		_, err := a.Do(t.Context(), 1, []fsm.Call{takeCall('k', 7)})
		must(err)
		disk := newerDisk.CrashClone(vfs.CrashCloneCfg{})
		_, err = a.Do(t.Context(), 1, []fsm.Call{takeCall('k', 1)})
		must(errors.Join(err, b.Close(), a.Close()))

		before, err := Report(t.Context(), config(disk))
		must(err)
		plan, err := recovery.NewPlan([]recovery.Report{before})
		must(err)
		if err := Recover(t.Context(), config(newerDisk), plan); err == nil || !strings.Contains(err.Error(), "no current report") {
			t.Errorf("a directory that changed after its report: got %v, want a rejection", err)
		}

		var mu sync.Mutex
		var crashImages []vfs.FS
		must(Recover(t.Context(), config(errorfs.Wrap(disk, errorfs.InjectorFunc(func(op errorfs.Op) error {
			if op.Kind == errorfs.OpFileSync || op.Kind == errorfs.OpFileSyncData || (op.Kind == errorfs.OpFileWrite && strings.HasSuffix(op.Path, ".log")) {
				mu.Lock()
				defer mu.Unlock()
				crashImages = append(crashImages, disk.CrashClone(vfs.CrashCloneCfg{}))
			}
			return nil
		}))), plan))
		content := func(disk vfs.FS) (r recovery.Report, hashes [2]uint64) {
			must(withSurvivor(t.Context(), config(disk), true, func(s survivor) (err error) {
				for group := range hashes {
					view := s.state.Shard(uint32(group)).View()
					hashes[group], err = fsm.HashState(view, func(int) error { return nil })
					must(errors.Join(err, view.Close()))
				}

				r, err = s.report(t.Context())
				return err
			}))
			return r, hashes
		}
		want, wantHashes := content(disk)
		var midRecovery []vfs.FS
		for i, image := range append(crashImages, disk.CrashClone(vfs.CrashCloneCfg{})) {
			if r, _ := content(image); r.Cluster != plan.Cluster && !reflect.DeepEqual(r, before) {
				t.Fatalf("cut %d: got report %+v, want %+v", i, r, before)
			}

			dir, err := datadir.OpenStopped(t.Context(), datadir.Options{Path: "data", FS: image})
			must(err)
			if dir.PendingRecoveryCode() != "" {
				midRecovery = append(midRecovery, image)
				if _, err := Open(t.Context(), Config{Dir: "data", FS: image, PeerAddr: "a"}); err == nil || !strings.Contains(err.Error(), plan.Code) {
					t.Fatalf("cut %d: the start returned %v, want advice to repeat the recovery", i, err)
				}
			}

			must(Recover(t.Context(), config(image), plan))
			if got, hashes := content(image); hashes != wantHashes || !reflect.DeepEqual(got, want) {
				t.Fatalf("cut %d: got %+v with hashes %v, want %+v with %v", i, got, hashes, want, wantHashes)
			}
		}
		if len(midRecovery) < 4 {
			t.Fatalf("%d simulated power failures were in the middle of the recovery, want at least 4", len(midRecovery))
		}
		a = l.start("a", "data", "", on(midRecovery[len(midRecovery)/2]))
		defer a.Close()
		eventually(t, "ready", func() bool { return a.Ready() == nil })
		if got := used(t, a, 1, 'k'); got != 7 {
			t.Errorf("%d tokens used, want 7", got)
		}
	})
}
