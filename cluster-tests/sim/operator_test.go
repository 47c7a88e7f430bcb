package sim

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
)

// operator is a test fixture. It has an idle cluster (no background load), an SDK, and a client for the cluster API.
type operator struct {
	*Cluster
	t      *testing.T
	sdk    *client.Client
	api    pb.ClusterClient
	writes int
}

// operate runs a test in virtual time, on a healthy cluster with the rate-limit policy "api" (2 requests in 2 s).
func operate(t *testing.T, o Options, test func(o *operator)) {
	synctest.Test(t, func(t *testing.T) {
		o.Seed, o.TrailingEntries, o.Logger = max(o.Seed, 1), 4096, slog.New(slog.DiscardHandler)
		if testing.Verbose() && os.Getenv("SIM_DIR") != "" {
			o.Logger = slog.New(slog.NewTextHandler(t.Output(), nil))
		}

		op := &operator{Cluster: New(o), t: t}
		defer func() {
			if err := op.Stop(); err != nil {
				t.Error(err)
			}
		}()

		ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
		defer cancel()

		op.must(op.Start(ctx))
		var err error
		op.sdk, err = op.Dial(ctx, clientIPs[0])
		op.must(err)
		defer op.sdk.Close()

		op.api = pb.NewClusterClient(op.sdk.Conn())
		op.awaitHealthy()
		policies := limitspb.NewPoliciesClient(op.sdk.Conn())
		op.ok(policies.CreatePolicy(ctx, &limitspb.CreatePolicyRequest{Name: "api", RateLimit: 2, TimeWindow: 2}))
		test(op)
	})
}

func (o *operator) must(err error) {
	o.t.Helper()
	if err != nil {
		o.t.Fatal(err)
	}
}

// ok discards the result of a call and fails the test if the call returned an error.
func (o *operator) ok(_ any, err error) {
	o.t.Helper()
	o.must(err)
}

// health returns the cluster's health, or nil if no node responds.
func (o *operator) health() *pb.ClusterHealth {
	h, _ := o.api.Health(o.t.Context(), &pb.ClusterHealthRequest{})
	return h
}

// await polls done() until it returns true. After two minutes, it fails the test with a message that includes the description what.
func (o *operator) await(what string, done func() bool) {
	o.t.Helper()
	for begin := time.Now(); !done(); time.Sleep(500 * time.Millisecond) {
		if time.Since(begin) > 2*time.Minute {
			o.t.Fatalf("timed out waiting until %s; health: %v", what, o.health())
		}
	}
}

func (o *operator) awaitHealthy() {
	o.t.Helper()
	o.await("the cluster is healthy", func() bool { return o.health().GetHealthy() })
}

// awaitReady waits until each node has been ready once. A node tolerates a leader change without reporting "not ready"
// only after it has been ready for the first time.
func (o *operator) awaitReady() {
	o.t.Helper()
	for _, s := range o.list() {
		o.await(s.name+" is ready", func() bool {
			p := s.running() // nil while the node starts
			return p != nil && p.Node.Serving() == nil
		})
	}
}

// awaitIssue waits until the cluster reports a health issue of the given kind, and returns that health report.
func (o *operator) awaitIssue(kind string) (h *pb.ClusterHealth) {
	o.t.Helper()
	o.await("health has the finding "+kind, func() bool {
		h = o.health()
		return slices.ContainsFunc(h.GetFindings(), func(f *pb.HealthFinding) bool { return f.Kind == kind })
	})
	return h
}

// check performs a rate-limit check against the policy "api".
func (o *operator) check(ctx context.Context, client string) (limits.Decision, error) {
	return o.sdk.Limits().Check(ctx, limits.Request{Client: client, Policies: []string{"api"}})
}

// writeEveryType writes limits, sessions, links, queues and counters, with enough keys to reach all shards, and then one flag.
func (o *operator) writeEveryType() error {
	ctx, cancel := context.WithTimeout(o.t.Context(), 5*time.Minute)
	defer cancel()

	var errs []error
	collect := func(_ any, err error) { errs = append(errs, err) }
	for range 3 * o.opts.Shards {
		o.writes++
		key := fmt.Sprint("k", o.writes)
		collect(o.check(ctx, key))
		collect(o.sdk.Sessions().Create(ctx, key, nil))
		collect(o.sdk.Links().Create(ctx, "https://example.com/"+key, nil))
		collect(o.sdk.Queues().Enqueue(ctx, key, "", nil, nil))

		collect(o.sdk.Counters().Add(ctx, key, 1, nil))
		if err := errors.Join(errs...); err != nil {
			return err
		}
	}

	_, err := o.sdk.Flags().Set("shop", nil).Put(ctx, fmt.Sprint("k", o.writes), flags.Boolean(true), nil)
	return err
}

// inZone returns the servers of a zone.
func (o *operator) inZone(zone rune) []*server {
	return slices.DeleteFunc(slices.Clone(o.list()), func(s *server) bool { return s.zone != string(zone) })
}

// groupsLed returns how many groups a server leads, including the catalog.
func (o *operator) groupsLed(s *server) (groups int) {
	for group := range o.opts.Shards + 1 {
		if s.leads(group) {
			groups++
		}
	}
	return groups
}

// isolate cuts a server off from the others, until heal is called.
func (o *operator) isolate(s *server) (heal func()) { return o.cutOff(s, true, true) }

// cutOff cuts the incoming links of a server, its outgoing links, or both, until heal is called.
func (o *operator) cutOff(s *server, incoming, outgoing bool) (heal func()) {
	var links []network.Link
	for _, other := range o.list() {
		if incoming {
			links = append(links, network.Link{From: other.ip, To: s.ip})
		}
		if outgoing {
			links = append(links, network.Link{From: s.ip, To: other.ip})
		}
	}

	for _, l := range links {
		o.net.Cut(l)
	}

	return func() {
		for _, l := range links {
			o.net.Heal(l)
		}
	}
}

// terms returns the sum of the Raft terms of all groups. The sum grows with each election.
func (o *operator) terms() (sum uint64) {
	status, err := o.api.Status(o.t.Context(), &pb.ClusterStatusRequest{})
	o.must(err)
	for _, s := range status.Shards {
		sum += s.Info.Term
	}
	return sum
}
