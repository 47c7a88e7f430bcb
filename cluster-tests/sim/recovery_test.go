package sim

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/client/sessions"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/node"
	"github.com/holdfastdb/holdfast/node/recovery"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// disaster is a fixture for disaster recovery: a cluster that loses nodes, and an SDK that stays open throughout.
type disaster struct {
	*Cluster
	t   *testing.T
	ctx context.Context
	sdk *client.Client
}

func withDisaster(t *testing.T, o Options, test func(t *testing.T, d *disaster)) {
	synctest.Test(t, func(t *testing.T) {
		o.Seed, o.TrailingEntries, o.Checksum, o.Logger = 1, 4096, time.Hour, slog.New(slog.DiscardHandler)
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()

		d := &disaster{Cluster: New(o), t: t, ctx: ctx}
		defer func() { d.must(d.Stop()) }()

		d.must(d.Start(ctx))
		time.Sleep(30 * time.Second) // until replicas are balanced
		var err error
		d.sdk, err = d.Dial(ctx, clientIPs[0])
		d.must(err)
		defer d.sdk.Close()
		test(t, d)
	})
}

func (d *disaster) must(err error) {
	d.t.Helper()
	if err != nil {
		d.t.Fatal(err)
	}
}

// cutPower waits for pending writes to replicate, cuts the power of the servers, and waits for elections.
func (d *disaster) cutPower(servers ...*server) {
	time.Sleep(time.Second)
	for _, s := range servers {
		s.powerCut(0)
	}
	time.Sleep(20 * time.Second)
}

// recoverWith stops all servers, runs offline recovery on the survivors, and restarts them. It returns the recovery plan.
func (d *disaster) recoverWith(survivors ...*server) *recovery.Plan {
	d.t.Helper()
	d.cutPower(d.list()...)

	config := func(s *server) node.Config {
		cfg := node.Config{Dir: "data", FS: s.disk}
		cfg.Types, cfg.CatalogTypes = serve.StateMachines(all.Types)
		cfg.SettingOwners = all.Types.SettingOwners()
		if d.opts.Encrypted {
			cfg.Encryption.Ring = rotatingRing
		}
		return cfg
	}

	var reports []recovery.Report
	for _, s := range survivors {
		r, err := node.Report(d.ctx, config(s))
		d.must(err)
		reports = append(reports, r)
	}

	plan, err := recovery.NewPlan(reports)
	d.must(err)

	d.mu.Lock()
	d.servers = survivors
	d.mu.Unlock()

	for _, s := range survivors {
		d.must(node.Recover(d.ctx, config(s), plan))
		s.disk = s.disk.Crash(0, d.random())
	}

	d.must(d.Start(d.ctx))
	time.Sleep(30 * time.Second) // until the SDK has reconnected
	return plan
}

// growBack adds and starts servers until the cluster has enough nodes for its replication factor.
func (d *disaster) growBack() {
	d.t.Helper()
	for len(d.list()) < replicas {
		d.addServer()
	}
	d.must(d.Start(d.ctx))
}

// enqueue adds a task to a queue in the given shard.
func (d *disaster) enqueue(shard uint32) (queue, id string) {
	d.t.Helper()
	for i := 0; queue == "" || 1+uint32(routing.Slot(queue))*d.opts.Shards>>16 != shard; i++ {
		queue = fmt.Sprint("q", i)
	}

	id, err := d.sdk.Queues().Enqueue(d.ctx, queue, "t", nil, nil)
	d.must(err)
	return queue, id
}

func (d *disaster) lease(queue string) *queues.Task {
	d.t.Helper()
	tasks, err := d.sdk.Queues().Lease(d.ctx, queue, &queues.LeaseOptions{WorkerID: "w"})
	if len(tasks) != 1 {
		d.t.Fatalf("leased %d tasks with error %v, want 1", len(tasks), err)
	}
	return tasks[0]
}

func TestRecoveryFromOneSurvivorLeavesNoTraceOfLostWrites(t *testing.T) {
	withDisaster(t, Options{Nodes: 3, Shards: 1, Encrypted: true}, func(t *testing.T, d *disaster) {
		survivor, lost := d.list()[2], d.list()[:2]
		site := flagSite{site{d.Cluster, t, nil}, d.sdk.Flags().Set("default", nil)}
		login := func() sessions.Tokens {
			tokens, err := d.sdk.Sessions().Create(d.ctx, "ada", nil)
			d.must(err)
			return tokens
		}
		site.put(`"defaultVariant": "on"`)
		queue, keptTask := d.enqueue(1)
		keptLogin := login()

		d.cutPower(survivor)
		site.put(`"defaultVariant": "off"`)
		lostLease := d.lease(queue)
		lostLogin := login()
		_, lostTask := d.enqueue(1)

		d.recoverWith(survivor)
		check := func(when string) {
			if !site.sdk.Bool(d.ctx, "ramp", false, flags.Context{}) {
				t.Errorf("%s: the SDK still serves a flag value that was lost in the recovery", when)
			}

			for token, want := range map[string]bool{keptLogin.Token: true, lostLogin.Token: false} {
				if v, err := d.sdk.Sessions().Validate(d.ctx, token, nil); err != nil || v.Valid != want {
					t.Errorf("%s: validation %+v, %v, want valid: %v", when, v, err, want)
				}
			}
		}
		check("after the recovery")
		if got := d.lease(queue); got.ID != keptTask || got.Fence <= lostLease.Fence {
			t.Errorf("leased task %s with fence %d, want %s with more than %d", got.ID, got.Fence, keptTask, lostLease.Fence)
		}
		if _, err := d.sdk.Queues().Complete(d.ctx, lostLease); err == nil {
			t.Error("Complete succeeded with a lease that was lost in the recovery")
		}
		if _, id := d.enqueue(1); id == lostTask {
			t.Errorf("the id %s of a lost task was used again", id)
		}

		// The two lost nodes come back and form a majority of the old cluster. For a while, the SDK can reach only those two.
		survivor.kill()
		for _, s := range lost {
			defer s.kill()
			d.net.Cut(network.Link{From: s.ip, To: survivor.ip})
			s.start()
		}
		time.Sleep(40 * time.Second)
		d.must(lost[0].running().Node.Ready())
		if _, err := d.sdk.Queues().Get(d.ctx, lostTask); err == nil || !site.sdk.Bool(d.ctx, "ramp", false, flags.Context{}) {
			t.Errorf("the SDK went back to the old cluster; reading a lost task: %v", err)
		}
		d.net.HealAll()
		survivor.join = []string{fmt.Sprint(lost[0].ip, ":", gossipPort)}
		d.growBack()
		time.Sleep(30 * time.Second)
		if lost[0].up() && lost[1].up() {
			t.Error("both nodes of the old cluster are still running")
		}
		d.cutPower(survivor)
		check("on the new nodes")
	})
}

func TestRecoveryUsesMostRecentSurvivingReplicaOfEachShard(t *testing.T) {
	testenv.Slow(t)
	for name, survivors := range map[string]int{"the catalog has a majority": 3, "a shard has no replica": 2} {
		t.Run(name, func(t *testing.T) {
			withDisaster(t, Options{Nodes: 5, Shards: 5}, func(t *testing.T, d *disaster) {
				replicaCount := func(s *server, shard uint32) int {
					if _, ok := s.running().Node.Group(shard); ok {
						return 1
					}
					return 0
				}

				surviving := slices.SortedStableFunc(slices.Values(d.list()), func(a, b *server) int { return replicaCount(a, 1) - replicaCount(b, 1) })[:survivors]
				copies := make(map[uint32]int)
				wantKept := make(map[string]bool)
				for shard := uint32(1); shard <= 5; shard++ {
					for _, s := range surviving {
						copies[shard] += replicaCount(s, shard)
					}
					_, id := d.enqueue(shard)
					wantKept[id] = copies[shard] > 0
				}

				d.cutPower(surviving[0])
				for shard := range copies {
					_, id := d.enqueue(shard)
					wantKept[id] = slices.ContainsFunc(surviving[1:], func(s *server) bool { return replicaCount(s, shard) > 0 })
				}

				plan := d.recoverWith(surviving...)
				if got := plan.Groups[0].Loss; (got == recovery.LossNone) != (survivors == 3) {
					t.Errorf("with %d of 5 voters surviving, the plan reports an unexpected loss for the catalog: %s", survivors, got)
				}

				d.growBack()
				for _, g := range plan.Groups[1:] {
					if want := []recovery.Loss{recovery.LossAll, recovery.LossRecent, recovery.LossNone}[min(copies[g.ID], 2)]; g.Loss != want {
						t.Errorf("shard %d: the plan reports the loss %s, want %s", g.ID, g.Loss, want)
					}
					_, id := d.enqueue(g.ID)
					if _, used := wantKept[id]; used {
						t.Errorf("the id %s was used again", id)
					}
				}

				for id, want := range wantKept {
					if _, err := d.sdk.Queues().Get(d.ctx, id); (err == nil) != want || (!want && !strings.Contains(err.Error(), "not found")) {
						t.Errorf("task %s: got error %v, want it kept: %v", id, err, want)
					}
				}
			})
		})
	}
}
