package conformance

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestConformance(t *testing.T) {
	if err := all.Types.Check(); err != nil {
		t.Fatal(err)
	}

	for _, typ := range all.Types.DataTypes() {
		t.Run(string(typ.Area), func(t *testing.T) {
			t.Parallel()
			sub := subject{typ, readSamples(t, typ.Area)}
			t.Run("declaration", func(t *testing.T) { sub.withCluster(t, checkDeclaration) })
			if !t.Run("samples", func(t *testing.T) { sub.withCluster(t, checkSamples) }) {
				return // all other checks would repeat the failure
			}

			t.Run("repeated request", func(t *testing.T) { sub.withCluster(t, checkRepeatedRequests) })
			t.Run("interrupted attempt", func(t *testing.T) { sub.eachFrame(t, checkInterruptedAttempts) })
			t.Run("delayed attempt", func(t *testing.T) { sub.eachFrame(t, checkDelayedAttempts) })
			t.Run("late attempt in a frame", sub.checkLateAttempts)

			for step := 1; step <= splitSteps; step++ {
				t.Run(fmt.Sprint("split before step ", step), func(t *testing.T) { sub.withCluster(t, func(r *run) { checkSplit(r, step) }) })
			}

			t.Run("snapshot", func(t *testing.T) { sub.withCluster(t, checkSnapshot) })
			t.Run("restore", func(t *testing.T) { sub.withCluster(t, checkRestore) })
			t.Run("tenants", func(t *testing.T) { sub.withCluster(t, checkTenants) })
			t.Run("sender", func(t *testing.T) { sub.withCluster(t, checkSender) })
			t.Run("full disk", func(t *testing.T) { sub.withCluster(t, checkFullDisk) })
			t.Run("older member", func(t *testing.T) { sub.withCluster(t, checkOlderMember) })
			t.Run("shares", func(t *testing.T) { sub.withCluster(t, checkShares) })
			t.Run("hostile fields", sub.checkMaliciousFields)
		})
	}
}

// checkSamples sends each sample once, and checks that every operation has a successful sample.
func checkSamples(r *run) {
	for _, op := range r.ops {
		// A public route needs a sample that is rejected, not one that succeeds: its valid URLs appear only in messages sent to users,
		// and a stream has no JSON response to compare. The type's own tests must cover the successful case.
		isRoute := op.HTTP && slices.ContainsFunc(r.typ.Routes, func(route serve.Route) bool { return route.Pattern == op.Name })
		switch has := slices.ContainsFunc(r.samples, func(s *sample) bool { return r.operation(s).Name == op.Name && s.expectsError() == isRoute }); {
		case !has && isRoute:
			r.t.Errorf("%s has no sample with a wrong ticket, which is rejected: add one to %s", op.Name, samplesFile(r.typ.Area))
		case !has:
			r.t.Errorf("%s has no sample that succeeds: add one to %s", op.Name, samplesFile(r.typ.Area))
		}
	}

	r.each(r.samples, func(s *sample) {
		if r.operation(s).Retry.ReadOnly {
			r.sweep() // a query advances the time of an idle shard
		}

		changed := r.changes(func() { r.sendAndExpect(s) })
		if changed && s.expectsError() {
			r.t.Errorf("%s: %s was rejected, but has changed rows: a command must check everything before it writes", s.location, s.op)
		}
		if changed && r.operation(s).Retry.ReadOnly {
			r.t.Errorf("%s: %s is declared to have no side effects, but has changed rows", s.location, s.op)
		}
	})

	r.expireAll(samplesFile(r.typ.Area))
}

// splitSteps is how many of a request's steps (its calls to shards) checkSplit covers. Each run injects a split before one of them.
const splitSteps = 3

// checkSplit splits a shard just before a step of a request reaches it. The node learns of the split only from the shard's
// response.
func checkSplit(r *run, step int) {
	const advice = "A shard has split during this request or an earlier one. Only what a shard executes for its own slots survives: see fsm.Type.Touches."
	r.each(r.samples, func(s *sample) {
		r.BeforeStep(step, func(shard uint32) {
			// The new shard gets all slots but one, so the step's slot has almost certainly moved.
			if _, slots := r.Shard(shard).View(); slots.First < slots.Last {
				r.SplitAt(shard, slots.First+1)
			}
		})

		got := r.send(call{sample: s, principal: r.root})
		r.BeforeStep(0, nil)
		r.expect(s, got, advice)
		r.PublishTopology()
	})
}

// checkSnapshot makes every shard install a snapshot before each request, which discards any state that is not stored in rows.
func checkSnapshot(r *run) {
	r.each(r.samples, func(s *sample) {
		for _, shard := range r.shards() {
			shard.InstallSnapshot()
		}
		r.expect(s, r.send(call{sample: s, principal: r.root}), "The shards have just installed a snapshot. A state machine must pass each row that it changes to Put or Keep.")
	})
}

// checkOlderMember sends each request first while a member of the cluster is too old for the data type. The request must fail with a
// retryable error. It must also store nothing, because the old version could not restore a backup that contains the new rows.
func checkOlderMember(r *run) {
	level := max(r.typ.State.Level, r.typ.Catalog.Level)
	if level <= fsm.MinLevel {
		return // every supported version has the type
	}

	current := r.Topology()
	mixed := *current
	mixed.Nodes = append(slices.Clone(current.Nodes), catalog.Node{ID: "old", Level: level - 1})

	r.each(r.samples, func(s *sample) {
		var got reply
		r.SetTopology(&mixed)
		changed := r.changes(func() { got = r.send(call{sample: s, principal: r.root}) })
		r.SetTopology(current)

		if changed || (!s.expectsError() && got.reason != serve.Unavailable.Reason) {
			r.t.Fatalf("%s: with a member of level %d, %s got %v and changed rows: %v; want UNAVAILABLE and no change", s.location, level-1, s.op, got, changed)
		}
		r.sendAndExpect(s)
	})
}

// The two tenants of checkTenants. All resource names in the samples belong to owner, and so begin with "shop/".
const owner, intruder = "shop", "bank"

// checkTenants sends each request with the key of another tenant first, and then with the key of its owner.
func checkTenants(r *run) {
	own := servetest.Principal(r.t, owner, "admin:*:"+owner+"/*")
	other := servetest.Principal(r.t, intruder, "admin:*:"+intruder+"/*")
	r.each(r.samples, func(s *sample) {
		if !s.has(public) {
			r.expectTenantIsolation(call{sample: s, principal: other})
		}

		got := r.send(call{sample: s, principal: own})
		if !s.has(wholeArea) {
			r.expect(s, got, "A tenant must be able to use its own names: declare the operation with serve.On, a list with Filtered, or note "+wholeArea+".")
			return
		}

		if r.matchesSample(s, got) {
			r.t.Fatalf("%s: %s is noted as %s, but a tenant got %v", s.location, s.op, wholeArea, got)
		}

		r.sendAndExpect(s)
	})
}

// expectTenantIsolation sends a call with another tenant's key, and fails the test if the call changes rows or reveals the owner's data.
func (r *run) expectTenantIsolation(c call) {
	const advice = "Check names with serve.On, or filter a list with tenant.Names.Patterns."
	r.sweep()

	var got reply
	if r.changes(func() { got = r.send(c) }) {
		r.t.Fatalf("%s: %s of another tenant has changed rows, and got %v. %s", c.location, c.op, got, advice)
	}

	leaks := strings.Contains(got.String(), owner) && !strings.Contains(r.vars.expand(fmt.Sprint(c.op, c.request, c.headers)), owner)

	// An expected error, or an expected empty list, reveals nothing to the other tenant.
	isEmpty := c.expectsError() || strings.Contains(c.want, "[]")
	if leaks || (!isEmpty && r.matchesSample(c.sample, got)) {
		r.t.Fatalf("%s: %s of another tenant got %v. %s", c.location, c.op, got, advice)
	}
}

// freesSpace holds the name prefixes of operations that must work on a full disk, regardless of their samples' notes.
var freesSpace = []string{"Delete", "Drop", "Erase", "Logout", "Revoke"}

// checkFullDisk sends each request while the shards' disks are nearly full. If the request is rejected, it is sent again with
// free space.
func checkFullDisk(r *run) {
	r.each(r.samples, func(s *sample) {
		before := r.shardBytes()
		var got reply
		r.DiskFull.Store(true)

		changed := r.changes(func() { got = r.send(call{sample: s, principal: r.root}) })
		r.DiskFull.Store(false)
		mustWork := s.has(essential) || slices.ContainsFunc(freesSpace, func(verb string) bool { return strings.HasPrefix(s.op, verb) })

		// A batch reports the rejection for each of its items.
		rejected := got.reason == serve.DiskFull.Reason || strings.Contains(got.json, serve.DiskFull.Reason)
		switch {
		case rejected && (mustWork || !r.writes(s)):
			r.t.Fatalf("%s: %s is rejected on a full disk, so users could not free space: mark its command with Essential", s.location, s.op)
		case rejected && changed:
			r.t.Fatalf("%s: %s is rejected on a full disk, but has changed rows", s.location, s.op)
		case rejected:
			r.sendAndExpect(s)
		case !mustWork && r.shardBytes() > before:
			r.t.Fatalf("%s: %s stores more data on a full disk: remove Essential from its command, or note %s", s.location, s.op, essential)
		default:
			r.expect(s, got, "The disks are nearly full.")
		}
	})
}

// shardBytes returns the size of the type's rows in the shards.
func (r *run) shardBytes() (n int) {
	for _, shard := range r.shards() {
		view, _ := shard.View()
		r.scan(view, func(stored, value []byte) {
			if id, _, isExpiry := fsm.OwnerOf(stored); id == r.typ.State.ID && !isExpiry {
				n += len(stored) + len(value)
			}
		})
	}
	return n
}
