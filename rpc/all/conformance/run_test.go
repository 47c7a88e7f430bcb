package conformance

import (
	"context"
	"errors"
	"maps"
	"net"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// settleTime is how long one sample's background work may run before the next sample is sent.
const settleTime = 250 * time.Millisecond

// subject is a data type with its samples.
type subject struct {
	typ     serve.Type
	samples []*sample
}

// run is an in-memory cluster that serves all data types. The samples of one data type, its subject, are sent to it.
type run struct {
	subject
	*servetest.Cluster
	t      *testing.T
	ops    []serve.Info
	root   *access.Principal
	vars   variables
	frames atomic.Int64
}

// withoutNetwork returns the types with a dialer that always fails. The webhooks of the samples would otherwise be looked up in
// DNS, and Go's resolver crashes when a second synctest bubble uses it.
func withoutNetwork(types []serve.Type) []serve.Type {
	offline := slices.Clone(types)
	for i, typ := range types {
		if typ.Open == nil {
			continue
		}
		offline[i].Open = func(env serve.Env) (*serve.Service, error) {
			env.Dial = func(context.Context, string, string) (net.Conn, error) {
				return nil, errors.New("the conformance suite has no network")
			}
			return typ.Open(env)
		}
	}
	return offline
}

func (sub subject) start(t *testing.T, shards uint32) *run {
	r := &run{subject: sub, t: t, root: servetest.Principal(t, "root", "admin"), vars: make(variables)}
	r.Cluster = servetest.WithShards(t, shards, nil, withoutNetwork(all.Types)...)
	r.ops = slices.DeleteFunc(r.Conn.Operations(), func(op serve.Info) bool { return op.Area != sub.typ.Area })
	synctest.Wait()
	return r
}

// withCluster calls test with a new cluster, in virtual time.
func (sub subject) withCluster(t *testing.T, test func(*run)) {
	synctest.Test(t, func(t *testing.T) {
		r := sub.start(t, servetest.Shards)
		defer r.Close()
		test(r)
	})
}

// each calls step for the given samples in order, and checks the stored rows after every call.
func (r *run) each(samples []*sample, step func(s *sample)) {
	for _, s := range samples {
		time.Sleep(s.wait + settleTime)
		synctest.Wait()
		step(s)
		r.checkRows(s.location)
	}
}

// sendAndExpect sends a sample once, with full permissions.
func (r *run) sendAndExpect(s *sample) {
	const advice = "If a row is missed, check that all requests for it have the same RoutingKey. If an expired row is seen, its table lacks Until."
	r.expect(s, r.send(call{sample: s, principal: r.root}), advice)
}

// matchesSample reports whether got is the sample's expected response. It also captures the variables that the sample defines.
func (r *run) matchesSample(s *sample, got reply) bool {
	if s.expectsError() {
		return got.reason == s.want
	}
	return got.reason == "" && r.vars.match(decodeJSON(r.vars.expand(s.want)), decodeJSON(got.json))
}

// expect fails the test unless a sample got its expected response. advice explains what a failure means.
func (r *run) expect(s *sample, got reply, advice string) {
	r.t.Helper()
	if !r.matchesSample(s, got) {
		r.t.Fatalf("%s: %s\ngot  %v\nwant %s\n%s", s.location, s.op, got, r.vars.expand(s.want), advice)
	}
}

// writes reports whether the sample's operation may change state.
func (r *run) writes(s *sample) bool {
	op := r.operation(s)
	return op.Role != serve.Read || (op.Number != 0 && op.Number < serve.FirstQuery)
}

// shards returns all shards, including new ones that are not in the node's topology yet.
func (r *run) shards() (list []*servetest.Shard) {
	for id := uint32(1); r.Shard(id) != nil; id++ {
		list = append(list, r.Shard(id))
	}
	return list
}

func (r *run) scan(view kv.View, f func(key, value []byte)) {
	defer view.Close()
	if err := fsm.ScanBackup(view, nil, func(key, value []byte) bool { f(key, value); return true }); err != nil {
		r.t.Fatal(err)
	}
}

// rows returns everything that the type has stored, in shards and in the catalog.
func (r *run) rows() map[string]string {
	synctest.Wait()
	rows := make(map[string]string)
	owners := all.Types.SettingOwners()
	add := func(group uint32, view kv.View) {
		r.scan(view, func(stored, value []byte) {
			id, key, isExpiry := fsm.OwnerOf(stored)
			if id == catalog.TypeID {
				id = owners.RestoredWith(key)
			}
			if !isExpiry && id != 0 && (id == r.typ.State.ID || id == r.typ.Catalog.ID) {
				rows[string(rune(group))+string(stored)] = string(value)
			}
		})
	}

	add(serve.CatalogGroup, r.CatalogView())
	for _, shard := range r.shards() {
		view, _ := shard.View()
		add(shard.ID, view)
	}
	return rows
}

// changes reports whether f changes a row of the type.
func (r *run) changes(f func()) bool {
	before := r.rows()
	f()
	return !maps.Equal(before, r.rows())
}

// checkRows fails the test if a row is in the wrong shard, or if the type reports a violated invariant.
func (r *run) checkRows(place string) {
	synctest.Wait()
	state := r.typ.State
	for _, shard := range r.shards() {
		view, slots := shard.View()
		if state.Check != nil {
			if err := state.Check(view, shard.Machine.Applied().Time); err != nil {
				r.t.Fatalf("%s: shard %d: %v", place, shard.ID, err)
			}
		}

		r.scan(view, func(stored, value []byte) {
			id, key, isExpiry := fsm.OwnerOf(stored)
			if id == 0 || id != state.ID {
				return
			}
			if isExpiry && state.Sweep == nil {
				r.t.Fatalf("%s: a row expires, but the type has no State.Sweep: all replicas would stop at that time", place)
			}
			if isExpiry {
				value = nil
			}

			if slot, ok := state.Slot(key, value); ok && !slots.Has(slot) {
				r.t.Fatalf("%s: the shard of the slots %d to %d has the row %q of slot %d: State.Slot must agree with RoutingKey, "+
					"and a command that writes such a row must not be marked with WholeShard", place, slots.First, slots.Last, key, slot)
			}
		})
	}

	if r.t.Failed() {
		r.t.Fatalf("%s: stopping because of an earlier failure", place)
	}
}

// expireAll advances shard time by two years, sweeps the expired rows, and checks the remaining rows.
func (r *run) expireAll(place string) {
	for _, shard := range r.shards() {
		shard.SweepUntil(servetest.Now() + fsm.Time((2 * 365 * 24 * time.Hour).Milliseconds()))
	}
	r.checkRows(place + ", two years later")
}
