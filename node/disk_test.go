package node

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/node/placement"
	"github.com/holdfastdb/holdfast/storage/raftlog"
)

// A disk write starts to hang 10 seconds into the test. A short hang has no effect, a longer one makes the node transfer
// leadership, and a permanent one makes the process exit.
func TestDiskStallTransfersLeadershipThenExits(t *testing.T) {
	for name, tt := range map[string]struct {
		hangDuration time.Duration
		handOver     int
		fatal        bool
	}{
		"a second":   {time.Second, 0, false},
		"5 seconds":  {5 * time.Second, 1, false},
		"15 seconds": {15 * time.Second, 1, false},
		"for ever":   {time.Hour, 1, true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				begin := time.Now()
				handedOver := 0
				var first time.Duration
				var fatal error
				ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
				defer cancel()

				diskWatch{
					pending: func() time.Duration {
						if d := time.Since(begin) - 10*time.Second; d > 0 && d < tt.hangDuration {
							return d
						}
						return 0
					},
					handOver: func() {
						if handedOver++; handedOver == 1 {
							first = time.Since(begin) - 10*time.Second
						}
					},
					fatal: func(err error) { fatal = err },
					log:   slog.New(slog.DiscardHandler),
				}.run(ctx)

				if handedOver != tt.handOver || first > 4*time.Second || (fatal != nil) != tt.fatal {
					t.Errorf("handed over %d times, first after %v; fatal error: %v", handedOver, first, fatal)
				}
			})
		})
	}
}

func TestProcessPauseDuringWriteIsNotFatal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		begin := time.Now()
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		diskWatch{
			pending: func() time.Duration {
				if running := time.Since(begin); running < 3*time.Second {
					return time.Hour + running // the write began before the pause
				}
				return 0
			},
			handOver: func() {},
			fatal:    func(err error) { t.Errorf("the node has stopped: %v", err) },
			log:      slog.New(slog.DiscardHandler),
		}.run(ctx)
	})
}

// When a disk fills up, the node transfers leadership and rejects commands long before writes would fail. The threshold
// has hysteresis, so small changes in free space do not make the state flap.
func TestNearlyFullDiskTransfersLeadership(t *testing.T) {
	const reserve = diskReserve
	for name, total := range map[string]uint64{"large": 1 << 40, "small": 3 * reserve} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				reserve := min(reserve, total/4)
				handedOver := 0
				announcements := 0
				var full atomic.Bool
				var free atomic.Uint64
				free.Store(total) // spaceWatch checks as soon as it starts

				ctx, cancel := context.WithCancel(t.Context())
				defer cancel()

				go spaceWatch{
					usage:    func() (vfs.DiskUsage, error) { return vfs.DiskUsage{AvailBytes: free.Load(), TotalBytes: total}, nil },
					full:     &full,
					handOver: func() { handedOver++ },
					announce: func() { announcements++ },
					log:      slog.New(slog.DiscardHandler),
				}.run(ctx)

				for i, step := range []struct {
					free uint64
					full bool
				}{{2 * reserve, false}, {reserve, false}, {reserve - 1, true}, {0, true}, {reserve + 1, true}, {2 * reserve, false}} {
					free.Store(step.free)
					time.Sleep(2 * diskEvery)
					synctest.Wait()
					if full.Load() != step.full {
						t.Errorf("step %d, %d bytes free: full is %t, want %t", i, step.free, full.Load(), step.full)
					}
				}

				if handedOver != 1 || announcements != 2 {
					t.Errorf("handed over %d times, want 1; announced %d changes, want 2", handedOver, announcements)
				}
			})
		})
	}
}

// fullDisk is a file system that reports no free space while full is set.
type fullDisk struct {
	vfs.FS
	full *atomic.Bool
}

func (d fullDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	u := vfs.DiskUsage{TotalBytes: 1 << 40}
	if !d.full.Load() {
		u.AvailBytes = u.TotalBytes
	}
	return u, nil
}

// A new replica could exhaust the disk and crash the node, so replicas are placed on other nodes.
func TestANodeWithAFullDiskGetsNoReplicas(t *testing.T) {
	onLAN(t, func(t *testing.T, l *lan) {
		nodes := []*Node{l.start("n1", t.TempDir(), "")}
		defer func() {
			for _, n := range nodes {
				if err := n.Close(); err != nil {
					t.Error(err)
				}
			}
		}()

		var disk atomic.Bool
		disk.Store(true)
		full := l.start("n2", t.TempDir(), nodes[0].gossip.Addr(), func(c *Config) { c.FS = fullDisk{vfs.Default, &disk} })

		nodes = append(nodes, full)
		for _, name := range []string{"n3", "n4"} {
			nodes = append(nodes, l.start(name, t.TempDir(), nodes[0].gossip.Addr()))
		}

		replicas := func(n *Node) int { return placement.ReplicaCount(nodes[0].Topology(), n.ID()) }
		eventually(t, "all replicas are on the other nodes", func() bool {
			shards := len(nodes[0].Topology().Shards)
			return replicas(nodes[2]) == shards && replicas(nodes[3]) == shards
		})

		if got := replicas(full); got != 0 {
			t.Errorf("the node with the full disk got %d replicas", got)
		}

		disk.Store(false)
		eventually(t, "the node gets its share when it has free space", func() bool { return replicas(full) > 0 })
	})
}

// If any part of a node's data cannot be written, the node stops with the reason. The test does not close the node, because a real
// process would have exited.
func TestDiskWriteErrorIsFatal(t *testing.T) {
	for part, write := range map[string]func(n *Node) error{
		"state":   func(n *Node) error { return n.stores.state.Sync() },
		"raft":    func(n *Node) error { return storeEntry(n.stores.shardLogs) },
		"catalog": func(n *Node) error { return storeEntry(n.stores.catalogLog) },
	} {
		t.Run(part, func(t *testing.T) {
			syncFailure := &errorfs.Toggle{Injector: errorfs.InjectorFunc(func(op errorfs.Op) error {
				if op.Kind == errorfs.OpFileSyncData && strings.HasPrefix(op.Path, "data/"+part) {
					return syscall.EIO
				}
				return nil
			})}

			fatalErrs := make(chan error, 10)
			n := startTestNode(t, "n1", "data", "", func(cfg *Config) {
				cfg.FS = errorfs.Wrap(vfs.NewMem(), syncFailure)
				cfg.OnFatal = func(err error) {
					fatalErrs <- err
					select {}
				}
			})

			eventually(t, "ready", func() bool { return n.Ready() == nil })
			syncFailure.On()
			acknowledged := make(chan error, 1)
			go func() { acknowledged <- write(n) }() // ends with the test's process

			select {
			case err := <-fatalErrs:
				if !errors.Is(err, syscall.EIO) {
					t.Errorf("the node stopped with %v, want an I/O error", err)
				}
			case err := <-acknowledged:
				t.Errorf("the node continued after the write returned %v", err)
			}

			select {
			case again := <-fatalErrs:
				t.Errorf("the node reported another reason: %v", again)
			case <-time.After(100 * time.Millisecond):
			}
		})
	}
}

func storeEntry(p raftlog.Provider) error {
	l, err := p.Open(99)
	if err != nil {
		return err
	}
	return l.StoreLog(&raft.Log{Index: 1, Term: 1})
}
