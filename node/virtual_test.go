package node

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/node/shard"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// The data type of these tests has a counter for each key. The key is used as the top four bits of the hash slot.
const (
	counterType = 9
	opIncrement = 1
	opCount     = 64
	counterKeys = 16
)

func slotOfKey(key byte) uint16 { return uint16(key) << 12 }

func counters() []fsm.Type {
	type request = catalog.Body[byte]
	read := func(r kv.Reader, req *request) (n catalog.Body[int], _ error) {
		value, err := r.Get([]byte{req.V})
		if errors.Is(err, kv.ErrNotFound) {
			return n, nil
		}
		err = errors.Join(err, n.Decode(value))
		return n, err
	}

	return []fsm.Type{{
		ID: counterType, Name: "counter",
		Ops: []fsm.Op{
			fsm.Command(opIncrement, "increment", func(tx *fsm.Tx, req *request) (catalog.Body[int], error) {
				n, err := read(tx, req)
				n.V++
				tx.Set([]byte{req.V}, n.Append(nil))
				return n, err
			}),
			fsm.QueryOp(opCount, "count", func(v *fsm.View, req *request) (catalog.Body[int], error) { return read(v, req) }),
		},
		Slot:      func(key, _ []byte) (uint16, bool) { return slotOfKey(key[0]), true },
		CallSlots: func(_ uint8, req any) (fsm.SlotRange, bool) { return fsm.OneSlot(slotOfKey(req.(*request).V)), true },
	}}
}

func counterCall(op, key byte) []fsm.Call {
	return []fsm.Call{{Type: counterType, Op: op, Body: fmt.Append(nil, key)}}
}

// virtualCluster is a cluster in virtual time.
type virtualCluster struct {
	t        *testing.T
	ctx      context.Context
	net      *network.Network
	machines []*machine
	trailing uint64
	timing   shard.Timing
	counts   [counterKeys]int
	closing  sync.WaitGroup
	// configure changes the configuration of each node. It may be nil.
	configure func(*Config)
	// onCommit is called before a machine applies an entry.
	onCommit atomic.Pointer[func(m *machine, group uint32, l *raft.Log)]
}

type machine struct {
	*Node // nil while it is down
	ip    string
	disk  *vfs.MemFS
	host  *network.Host
}

// inVirtualCluster runs a test on three nodes with one shard, in which every counter is 1. At the end, all replicas must
// have the expected counts.
func inVirtualCluster(t *testing.T, trailing uint64, test func(t *testing.T, c *virtualCluster)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()

		c := &virtualCluster{t: t, ctx: ctx, net: network.New(1), trailing: trailing}
		defer func() {
			c.crash(c.running()...)
			c.closing.Wait()
			time.Sleep(time.Minute) // let pending leadership transfers time out
		}()

		for range 3 {
			c.add()
		}

		c.settle()
		time.Sleep(10 * time.Second) // until the preferred node leads
		c.incrementAll()
		test(t, c)
		c.incrementAll()
		c.settle()
	})
}

func (c *virtualCluster) must(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

func (c *virtualCluster) add() *machine {
	m := &machine{ip: fmt.Sprint("10.0.0.", len(c.machines)+1), disk: vfs.NewCrashableMem()}
	c.machines = append(c.machines, m)
	c.start(m)
	return m
}

func (c *virtualCluster) start(machines ...*machine) {
	for _, m := range machines {
		m.host = c.net.Host(m.ip)
		peer, err := m.host.Listen(1)
		c.must(err)

		packets, err := m.host.ListenGossip(2)
		c.must(err)

		cfg := Config{
			Name: m.ip, Dir: "data", FS: m.disk, Peer: peer, Gossip: m.host.Addr(2), GossipTransport: packets, Dial: m.host.Dial,
			Bootstrap: len(c.machines) == 1, JoinSecret: strings.Repeat("5e", 32), Shards: 1, Replicas: 3, Types: counters(),
			Timing: c.timing, TrailingEntries: c.trailing, LogBytes: 256 << 10, Memory: 64 << 20, Logger: testLogger(m.ip),
			OnFatal: func(err error) {
				if !errors.Is(err, net.ErrClosed) { // a crash closes the listener
					c.t.Error(err)
				}
			},
			OnCommit: func(group uint32, entries []*raft.Log) {
				if f := c.onCommit.Load(); f != nil {
					for _, l := range entries {
						(*f)(m, group, l)
					}
				}
			},
		}

		for _, other := range c.running() {
			cfg.Join = append(cfg.Join, other.host.Addr(2))
		}

		if c.configure != nil {
			c.configure(&cfg)
		}

		m.Node, err = Open(c.ctx, cfg)
		c.must(err)
	}
}

// crash simulates a power failure: the machines go offline and lose their unsynced data.
func (c *virtualCluster) crash(machines ...*machine) {
	for _, m := range machines {
		m.host.Down(false)
		m.disk = m.disk.CrashClone(vfs.CrashCloneCfg{RNG: rand.New(rand.NewPCG(1, 1))})
		n := m.Node
		m.Node = nil
		c.closing.Go(func() { _ = n.Close() })
	}
}

func (c *virtualCluster) running() []*machine {
	return slices.DeleteFunc(slices.Clone(c.machines), func(m *machine) bool { return m.Node == nil })
}

// roles returns the leader of shard 1 and the other machines.
func (c *virtualCluster) roles() (leader *machine, others []*machine) {
	all := c.running()
	i := 0
	eventually(c.t, "a leader", func() bool {
		i = slices.IndexFunc(all, func(m *machine) bool { g, ok := m.Group(1); return ok && g.IsLeader() })
		return i >= 0
	})

	leader = all[i]
	return leader, slices.Delete(all, i, i+1)
}

func (c *virtualCluster) incrementAll() {
	c.t.Helper()
	for key := range byte(counterKeys) {
		c.increment(c.running()[0], key)
	}
}

func (c *virtualCluster) increment(via *machine, key byte) {
	c.t.Helper()
	for {
		shards := via.Topology().Shards
		id := shards[slices.IndexFunc(shards, func(s catalog.Shard) bool { return s.Slots().Has(slotOfKey(key)) })].ID
		out, err := via.Do(c.ctx, id, counterCall(opIncrement, key))

		c.must(err)
		if out.Results[0].Code == fsm.Moved {
			c.must(via.CatchUp(c.ctx, id))
			continue
		}

		if c.counts[key]++; string(out.Results[0].Body) != fmt.Sprint(c.counts[key]) {
			c.t.Fatalf("counter %d in shard %d: got %s, want %d", key, id, out.Results[0].Body, c.counts[key])
		}
		return
	}
}

// settle waits until each shard has three live voters with the expected counts, and no other node has any of its state.
func (c *virtualCluster) settle() {
	c.t.Helper()
	for err := c.unsettled(); err != nil; err = c.unsettled() {
		if sleep.Jittered(c.ctx, time.Second) != nil {
			c.t.Fatal(err)
		}
	}
}

func (c *virtualCluster) unsettled() error {
	for _, m := range c.running() {
		if err := m.Ready(); err != nil {
			return fmt.Errorf("%s: %w", m.ip, err)
		}

		for _, s := range m.Topology().Shards {
			if err := c.checkShard(m, &s); err != nil {
				return fmt.Errorf("%s, shard %+v: %w", m.ip, s, err)
			}
		}
	}
	return nil
}

func (c *virtualCluster) checkShard(m *machine, s *catalog.Shard) error {
	down := func(r catalog.Replica) bool {
		return !slices.ContainsFunc(c.running(), func(m *machine) bool { return m.ID() == r.Node })
	}
	if s.CheckSplit() != nil || len(s.Replicas) != 3 || slices.ContainsFunc(s.Replicas, down) {
		return errors.New("it is changing")
	}

	g, open := m.Group(s.ID)
	if !open {
		view := m.stores.state.Shard(s.ID).View()
		defer view.Close()
		a, err := fsm.ReadApplied(view)
		if a.Index != 0 {
			return errors.New("a state is left")
		}
		return err
	}

	if g.ReplicaID() != assignedReplica(m.ID(), s) {
		return errors.New("a replica is left")
	}

	for key := range byte(counterKeys) {
		results, _, err := g.ReadLocal(counterCall(opCount, key))
		if err != nil {
			return err
		}

		r, has := results[0], s.Slots().Has(slotOfKey(key))
		if (has && string(r.Body) != fmt.Sprint(c.counts[key])) || (!has && r.Code != fsm.Moved) {
			return fmt.Errorf("counter %d: got %s, want %d", key, r.Body, c.counts[key])
		}
	}

	return nil
}
