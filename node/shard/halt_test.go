package shard

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/storage/kv"
)

const (
	trapType = 10
	opError  = 1
	opPanic  = 2
	opTraps  = 64
)

// traps returns a data type for fault injection. Its commands write a row and then, on a replica with buggy set, fail or
// panic.
func (r *replica) traps() fsm.Type {
	trap := func(fail func() error) func(*fsm.Tx, *number) (*number, error) {
		return func(tx *fsm.Tx, req *number) (*number, error) {
			tx.Set([]byte("half"), nil)
			if r.buggy.Load() {
				return nil, fail()
			}
			return req, nil
		}
	}

	return fsm.Type{ID: trapType, Name: "trap", Ops: []fsm.Op{
		fsm.Command(opError, "error", trap(func() error { return fsm.ErrCorrupt })),
		fsm.Command(opPanic, "panic", trap(func() error { panic("a bug") })),
		fsm.QueryOp(opTraps, "read", func(v *fsm.View, _ *number) (*number, error) {
			if _, err := v.Get([]byte("half")); errors.Is(err, kv.ErrNotFound) {
				return new(number), nil
			}
			return new(number(1)), nil
		}),
	}}
}

// trapFrame returns a frame that adds 10, runs the given trap commands, and then adds 100.
func trapFrame(ops ...uint8) *fsm.Frame {
	f := frame(2, 1, 10)
	f.Retention = fsm.MaxRetention // keep the results for the retry after the halt

	for _, op := range ops {
		f.Calls = append(f.Calls, fsm.Call{Type: trapType, Op: op, Body: []byte{0}})
	}

	f.Calls = append(f.Calls, call(opAdd, 100))
	return f
}

// clusterWithTraps starts three replicas, adds 1, and then proposes trapFrame(ops...). buggy lists the indexes of the replicas on
// which the trap commands fail. Replica 0 is the leader.
func clusterWithTraps(t *testing.T, buggy []int, ops ...uint8) *cluster {
	t.Helper()
	c := newCluster(t, Timing{}, Timing{}, Timing{})

	leader := c.leader(c.replicas[0])
	if _, _, err := leader.add(frame(1, 1, 1)); err != nil {
		t.Fatal(err)
	}

	for _, i := range buggy {
		c.replicas[i].buggy.Store(true)
	}

	_, _, err := leader.add(trapFrame(ops...))
	if leader.buggy.Load() != errors.Is(err, fsm.ErrOutcomeUnknown) {
		t.Fatalf("a leader with buggy = %v returned %v", leader.buggy.Load(), err)
	}
	return c
}

// local returns the sum in a replica's state, and whether the row that the trap commands write exists.
func (r *replica) local() (sum number, trapped bool) {
	r.t.Helper()
	results, _, err := r.ReadLocal([]fsm.Call{call(opRead, 0), {Type: trapType, Op: opTraps, Body: []byte{0}}})
	if err != nil || sum.Decode(results[0].Body) != nil {
		r.t.Fatalf("read %s: %v", r.id, err)
	}
	return sum, results[1].Body[0] == 1
}

// awaitState waits until every replica has the given halt status, sum and trap row.
func (c *cluster) awaitState(halted bool, sum number, trapped bool) {
	c.t.Helper()
	for _, r := range c.replicas {
		c.eventually(fmt.Sprintf("%s with halted %v, sum %d, trapped %v", r.id, halted, sum, trapped), func() bool {
			gotSum, gotTrapped := r.local()
			return (r.Halted() != nil) == halted && gotSum == sum && gotTrapped == trapped
		})
	}
}

// skip asks the halted Raft leader to skip the command at which it halted. The replicas in gone count as removed.
func (c *cluster) skip(gone ...string) (err error) {
	c.t.Helper()
	time.Sleep(10 * time.Second) // for elections

	i := slices.IndexFunc(c.replicas, func(r *replica) bool { return r.raft().State() == raft.Leader })
	if i < 0 || c.replicas[i].Halted() == nil {
		c.t.Fatal("no halted leader")
	}

	leader := c.replicas[i]
	return leader.Skip(c.t.Context(), leader.Halted().Index, func(id string) bool { return slices.Contains(gone, id) })
}

func TestHaltedReplicasAreRebuiltFromAHealthyOne(t *testing.T) {
	for name, buggy := range map[string][]int{"a follower": {1}, "the leader": {0}, "a majority": {0, 1}} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := clusterWithTraps(t, buggy, opPanic)
				defer c.stop()

				_, term := c.replicas[2].Leader()
				c.awaitState(false, 111, true)

				for _, r := range c.replicas {
					if _, now := r.Leader(); now < term {
						t.Errorf("%s went back from term %d to %d", r.id, term, now)
					}
				}

				if sum, replayed, err := c.leader(c.replicas...).add(trapFrame(opPanic)); sum != 11 || !replayed || err != nil {
					t.Errorf("the retry got %d, replayed %v, %v; want the first result, 11", sum, replayed, err)
				}

				c.powerCut(1)
				c.awaitState(false, 111, true)
			})
		})
	}
}

func TestASkipFailsOnlyTheFaultyCommands(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clusterWithTraps(t, []int{0, 1, 2}, opError, opPanic)
		defer c.stop()
		for _, command := range []string{"the command trap.error", "the command trap.panic"} {
			c.awaitState(true, 1, false)
			c.powerCut(1)
			c.awaitState(true, 1, false)
			if got := c.replicas[0].Halted().Command; got != command {
				t.Errorf("halted at %s, want %s", got, command)
			}

			if _, err := c.replicas[0].read(); !errors.Is(err, fsm.ErrNotLeader) {
				t.Errorf("a halted replica responded to a read with %v", err)
			}
			if err := c.skip(); err != nil {
				t.Fatal(err)
			}
			time.Sleep(5 * time.Second)
		}
		c.awaitState(false, 111, false)
		c.powerCut(2)
		c.awaitState(false, 111, false)

		out, err := c.leader(c.replicas...).Propose(t.Context(), trapFrame(opError, opPanic))
		if err != nil || len(out.Results) != 4 {
			t.Fatalf("the retry got %+v, %v", out, err)
		}
		for i, want := range []fsm.Code{fsm.OK, fsm.Unapplied, fsm.Unapplied, fsm.OK} {
			if got := out.Results[i].Code; got != want {
				t.Errorf("call %d has the code %v, want %v", i, got, want)
			}
		}
	})
}

func TestASkipIsRejectedWhileASilentReplicaMayHaveAppliedTheEntry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clusterWithTraps(t, []int{0, 1, 2}, opError)
		defer c.stop()

		c.awaitState(true, 1, false)
		c.replicas[2].link.setCut(true)
		if err := c.skip(); err == nil {
			t.Fatal("the skip was accepted")
		}

		if err := c.skip("r3"); err != nil {
			t.Fatalf("without the removed replica: %v", err)
		}
	})
}

func TestAReplicaThatAppliesASkippedCommandIsRebuilt(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := clusterWithTraps(t, []int{0, 1, 2}, opError)
		defer c.stop()

		c.awaitState(true, 1, false)
		late := c.replicas[2]
		late.link.setCut(true)
		if err := c.skip("r3"); err != nil {
			t.Fatal(err)
		}

		late.stop()
		late.buggy.Store(false)
		late.start()
		c.awaitState(false, 111, false)
	})
}

func TestReplicasHaltedAtDifferentEntriesConvergeOnLatest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newCluster(t, Timing{}, Timing{}, Timing{})
		defer c.stop()

		leader := c.leader(c.replicas[0])
		early := c.replicas[2]
		early.link.setCut(true)
		if _, _, err := leader.add(trapFrame(opError)); err != nil {
			t.Fatal(err)
		}

		time.Sleep(time.Second) // let the other follower apply the entry

		// Persist the state. Otherwise the next halt would replay the first trap command, which fails once buggy is set.
		for _, r := range c.others(early) {
			if err := r.raft().Snapshot().Error(); err != nil {
				t.Fatal(err)
			}
		}

		for _, r := range c.replicas {
			r.buggy.Store(true)
		}

		second := trapFrame(opError)
		second.Client[0]++
		if _, _, err := leader.add(second); !errors.Is(err, fsm.ErrOutcomeUnknown) {
			t.Fatal(err)
		}

		early.link.setCut(false)
		c.awaitState(true, 110, true)
		if err := c.skip(); err != nil {
			t.Fatal(err)
		}

		c.awaitState(false, 220, true)
	})
}
