package node

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// The data type of these tests stores a large value for each key. Its command opBroken fails for key 0.
const (
	bulkType = 10
	opStore  = 1
	opDelete = 2
	opBroken = 3

	valueSize = 100_000
)

type item struct {
	Key   uint16
	Value []byte
}

func bulk() fsm.Type {
	type request = catalog.Body[item]
	rowOf := func(req *request) []byte { return fmt.Append(nil, req.V.Key) }
	return fsm.Type{
		ID: bulkType, Name: "bulk",
		Ops: []fsm.Op{
			fsm.Command(opStore, "store", func(tx *fsm.Tx, req *request) (*request, error) {
				tx.Set(rowOf(req), req.V.Value)
				return &request{}, nil
			}).Bulk(),
			fsm.Command(opDelete, "delete", func(tx *fsm.Tx, req *request) (*request, error) {
				tx.Delete(rowOf(req))
				return req, nil
			}).Essential(),
			fsm.Command(opBroken, "broken", func(_ *fsm.Tx, req *request) (*request, error) {
				if req.V.Key == 0 {
					return nil, fsm.ErrCorrupt
				}
				return req, nil
			}),
		},
		Slot:      func(_, _ []byte) (uint16, bool) { return 0, true },
		CallSlots: func(_ uint8, req any) (fsm.SlotRange, bool) { return fsm.OneSlot(req.(*request).V.Key), true },
	}
}

// withBulkCluster runs a test on nodes with one shard and the type bulk, in virtual time.
func withBulkCluster(t *testing.T, nodes int, configure func(*Config), test func(t *testing.T, c *virtualCluster)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), time.Hour)
		defer cancel()
		c := &virtualCluster{t: t, ctx: ctx, net: network.New(1), configure: func(cfg *Config) {
			cfg.Replicas = nodes
			cfg.Types = append(cfg.Types, bulk())
			configure(cfg)
		}}
		defer func() {
			c.crash(c.running()...)
			c.closing.Wait()
			time.Sleep(time.Minute) // let pending leadership transfers time out
		}()

		for range nodes {
			c.add()
		}
		time.Sleep(time.Minute) // until all are voters, and the preferred node leads
		test(t, c)
	})
}

// do executes a command of the type bulk, and returns either the request's error or the error in the command's result.
func (m *machine) do(op uint8, key int) error {
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Second)
	defer cancel()

	request := catalog.Body[item]{V: item{Key: uint16(key)}}
	if op == opStore {
		request.V.Value = make([]byte, valueSize) // it must not be compressible
		_, _ = rand.NewChaCha8([32]byte{byte(key), byte(key >> 8)}).Read(request.V.Value)
	}

	out, err := m.Do(ctx, 1, []fsm.Call{{Type: bulkType, Op: op, Body: request.Append(nil)}})
	if err != nil {
		return err
	}
	return out.Results[0].Err()
}

// smallDisk is a file system with a fixed capacity. It reports size minus the size of its files as free space.
type smallDisk struct {
	vfs.FS
	size uint64
}

func (d smallDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	used := min(d.usedBy("data"), d.size)
	return vfs.DiskUsage{TotalBytes: d.size, UsedBytes: used, AvailBytes: d.size - used}, nil
}

func (d smallDisk) usedBy(path string) (bytes uint64) {
	info, err := d.Stat(path)
	if err != nil { // it was just deleted
		return 0
	}
	if !info.IsDir() {
		return uint64(info.Size())
	}

	names, _ := d.List(path)
	for _, name := range names {
		bytes += d.usedBy(d.PathJoin(path, name))
	}
	return bytes
}

func TestDeletingDataOnALowDiskLetsWritesResume(t *testing.T) {
	testenv.Slow(t)
	const diskSize = 64 << 20
	withBulkCluster(t, 1, func(cfg *Config) { cfg.FS = smallDisk{cfg.FS, diskSize} }, func(t *testing.T, c *virtualCluster) {
		m := c.machines[0]
		stored := 0
		for rejected := 0; rejected < 100; time.Sleep(100 * time.Millisecond) {
			switch err := m.do(opStore, stored); {
			case err == nil:
				stored++
				rejected = 0
			case strings.Contains(err.Error(), fsm.ErrDiskFull.Error()): // match the text: the error may come from the command's result
				rejected++
			default:
				t.Fatal(err)
			}
		}
		if status := m.LocalStatus(); !status.DiskLow || status.DiskFull {
			t.Fatalf("after %d values: got low %v and full %v, want only low", stored, status.DiskLow, status.DiskFull)
		}

		// Delete every other key, so that no file becomes entirely obsolete.
		for key := 0; key < stored; key += 2 {
			c.must(m.do(opDelete, key))
		}
		time.Sleep(90 * time.Second) // a file is rewritten once it is a minute old
		if err := m.do(opStore, 0); err != nil {
			t.Errorf("90 s after half of %d values were deleted: %v", stored, err)
		}
	})
}

// tightDisk is a file system that, while tight is set, reports too little free space for writes by public clients but
// enough for all other writes.
type tightDisk struct {
	vfs.FS
	tight *atomic.Bool
}

func (d tightDisk) GetDiskUsage(string) (vfs.DiskUsage, error) {
	const total = 1 << 40
	if d.tight.Load() {
		return vfs.DiskUsage{TotalBytes: total, AvailBytes: diskSize(total).publicReserve() - 1}, nil
	}
	return vfs.DiskUsage{TotalBytes: total, AvailBytes: total}, nil
}

func TestPublicWritesPauseWhileQuorumIsLowOnDiskSpace(t *testing.T) {
	var disks []*atomic.Bool
	withTightDisk := func(cfg *Config) {
		disks = append(disks, new(atomic.Bool))
		cfg.FS = tightDisk{cfg.FS, disks[len(disks)-1]}
	}

	withBulkCluster(t, 3, withTightDisk, func(t *testing.T, c *virtualCluster) {
		for _, tightDisks := range []int{1, 2, 3, 0} {
			for i, tight := range disks {
				tight.Store(i < tightDisks)
			}
			time.Sleep(10 * time.Second)

			for i, m := range c.machines {
				if got, want := m.PublicWritesPaused(), tightDisks >= 2; got != want {
					t.Errorf("with %d tight disks, node %d: got paused %v, want %v", tightDisks, i, got, want)
				}
			}
		}
	})
}

func TestSingleSkipResumesShardDespiteClientRetries(t *testing.T) {
	withBulkCluster(t, 3, func(*Config) {}, func(t *testing.T, c *virtualCluster) {
		leader, _ := c.roles()
		group, _ := leader.Group(1)

		// All five commands are appended to the log before the first one is applied.
		var clients sync.WaitGroup
		for range 5 {
			clients.Go(func() { _ = leader.do(opBroken, 0) })
		}
		clients.Wait()
		time.Sleep(10 * time.Second)

		askCtx, cancel := context.WithTimeout(c.ctx, time.Second)
		defer cancel()
		leader.HandleLeader("test", func(context.Context, uint32, []byte) ([]byte, error) { return nil, fsm.ErrNotLeader })
		if _, err := leader.CallLeader(askCtx, 1, "test", nil, false); !errors.Is(err, fsm.ErrHalted) {
			t.Errorf("a request to the leader: got %v, want fsm.ErrHalted", err)
		}

		raftLeader, _ := group.Leader()
		c.must(leader.Skip(c.ctx, catalog.NodeOf(raftLeader), 1, group.Halted().Index, nil))
		time.Sleep(10 * time.Second)
		if err := leader.do(opBroken, 0); err == nil || !strings.Contains(err.Error(), "blocked") {
			t.Fatalf("the same command after the skip: got %v, want it blocked", err)
		}
		if err := errors.Join(leader.do(opBroken, 1), leader.do(opDelete, 0)); err != nil {
			t.Errorf("another key, and another command: %v", err)
		}

		time.Sleep(5 * time.Minute)
		if err := leader.do(opBroken, 0); !errors.Is(err, fsm.ErrHalted) {
			t.Errorf("five minutes later: got %v, want the command to be executed again and halt the shard", err)
		}
	})
}

func TestANodeIsNotReadyWhileItsCertificateHasExpired(t *testing.T) {
	var expired atomic.Bool
	withBulkCluster(t, 1, func(cfg *Config) { cfg.CertificateExpired = expired.Load }, func(t *testing.T, c *virtualCluster) {
		m := c.machines[0]
		for _, want := range []bool{false, true, false} {
			expired.Store(want)
			if err := m.Serving(); (err != nil) != want || m.LocalStatus().CertificateExpired != want {
				t.Errorf("expired %v: got the readiness %v and the status %v", want, err, m.LocalStatus().CertificateExpired)
			}
		}
	})
}
