package sim

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/disk"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/node"
)

// replaceDisk starts a stopped server with the disk d. It returns the fatal error with which the node then stops, or nil if
// the node is still running after 30 s.
func (o *operator) replaceDisk(s *server, d *disk.Disk) error {
	stopped := make(chan error, 1)
	s.expectedFatal.Store(&stopped)

	s.mu.Lock()
	s.disk = d
	s.mu.Unlock()

	s.start()
	select {
	case err := <-stopped:
		time.Sleep(time.Second)
		return err
	case <-time.After(30 * time.Second):
		return nil
	}
}

func TestNodeWithRolledBackDiskStopsBeforeLosingWrites(t *testing.T) {
	testenv.Slow(t)
	for name, restart := range map[string]bool{"snapshot of a stopped node": true, "snapshot of a running node": false} {
		t.Run(name, func(t *testing.T) {
			operate(t, Options{Nodes: 3, Shards: 1}, func(o *operator) {
				all := o.list()
				if restart {
					o.must(all[2].stop())
				}
				snapshot := all[2].currentDisk().Crash(100, o.random())
				all[2].start()
				o.awaitHealthy()
				time.Sleep(time.Second) // so that the other follower hears from the node after the snapshot was taken
				if !restart {
					o.writeFor(12*time.Second, func() {})
				}
				o.must(all[1].stop())
				o.ok(o.sdk.Counters().Add(o.t.Context(), "acknowledged", 20, nil))
				o.must(errors.Join(all[0].stop(), all[2].stop()))

				all[1].start()
				for range 20 { // simulate a supervisor that keeps restarting the node
					if err := o.replaceDisk(all[2], snapshot); !errors.Is(err, node.ErrStaleDataDir) {
						t.Fatalf("the node stopped with %v, want ErrStaleDataDir", err)
					}
					snapshot = all[2].currentDisk()
				}
				all[0].start()
				o.await("the write is there", func() bool {
					c, err := o.sdk.Counters().Get(o.t.Context(), "acknowledged")
					return err == nil && c.Value == 20
				})
			})
		})
	}
}

func TestWipedBootstrapNodeStopsDespiteClockSkew(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 1}, func(o *operator) {
		all := o.list()
		all[2].kill()
		all[0].kill()

		all[0].skew.Store(int64(-day))
		if err := o.replaceDisk(all[0], disk.New()); !errors.Is(err, node.ErrSecondCluster) {
			t.Errorf("the bootstrap node stopped with %v, want ErrSecondCluster", err)
		}
	})
}

func TestWipedBootstrapNodeStopsAndClusterKeepsServing(t *testing.T) {
	testenv.Slow(t)
	operate(t, Options{Nodes: 3, Shards: 1}, func(o *operator) {
		all := o.list()
		o.must(all[0].stop())
		if err := o.replaceDisk(all[0], disk.New()); !errors.Is(err, node.ErrSecondCluster) {
			t.Fatalf("the bootstrap node stopped with %v, want ErrSecondCluster", err)
		}

		o.must(all[1].stop())
		all[0].join = []string{}
		all[0].start() // so that n2 finds the second cluster at --join
		time.Sleep(100 * time.Millisecond)
		all[1].join = []string{fmt.Sprint(all[0].ip, ":", gossipPort)}
		all[1].start()
		time.Sleep(30 * time.Second)
		o.must(o.writeEveryType())
	})
}
