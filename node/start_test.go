package node

import (
	"context"
	"fmt"
	"math/rand/v2"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// The first start may be interrupted at any moment. The next one must create the cluster.
func TestAnInterruptedFirstStartCanBeRepeated(t *testing.T) {
	disk := vfs.NewCrashableMem()
	var mu sync.Mutex
	var crashImages []*vfs.MemFS
	captureCrashImage := func() {
		mu.Lock()
		defer mu.Unlock()
		if len(crashImages) < 16 {
			crashImages = append(crashImages, disk.CrashClone(vfs.CrashCloneCfg{}))
			crashImages = append(crashImages, disk.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(1, 1))}))
		}
	}

	n := startTestNode(t, "n1", "data", "", func(cfg *Config) {
		cfg.FS = disk
		cfg.OnSync = func(time.Duration) { captureCrashImage() }
		cfg.WrapLog = func(p raftlog.Provider) raftlog.Provider { captureCrashImage(); return p }
	})
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	if len(crashImages) < 8 {
		t.Fatalf("the first start was interrupted in only %d places", len(crashImages))
	}

	for i, image := range crashImages {
		t.Run(fmt.Sprint(i), func(t *testing.T) {
			t.Parallel()
			n := startTestNode(t, "n1", "data", "", func(cfg *Config) { cfg.FS = image })
			eventually(t, "ready", func() bool { return n.Ready() == nil })
			if err := n.Close(); err != nil {
				t.Fatal(err)
			}
		})
	}
}

// A failed first start leaves a data directory behind. If the next start has no cluster to join or create, it must fail rather than
// wait forever.
func TestAStartWithoutAClusterIsRejected(t *testing.T) {
	dir := t.TempDir()
	for _, tt := range []struct {
		join []string
		want string
	}{
		{[]string{"127.0.0.1:1"}, context.DeadlineExceeded.Error()},
		{nil, "start with --bootstrap"},
	} {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}

		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()

		_, err = Open(ctx, Config{Name: "n1", Dir: dir, Peer: lis, Gossip: "127.0.0.1:0", Join: tt.join, Logger: testLogger("n1")})
		if err == nil || !strings.Contains(err.Error(), tt.want) {
			t.Errorf("with --join %v: %v, want %q", tt.join, err, tt.want)
		}
	}
}
