package limits

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/catalog/catalogtest"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// catalogNode is a Node that only has a catalog.
type catalogNode struct {
	serve.Node
	shard *catalogtest.Shard
	// beforeCommand is called before each command.
	beforeCommand func()
}

func newPolicies(t *testing.T) (*policies, *catalogNode) {
	n := &catalogNode{shard: catalogtest.New(t, catalog.Type()), beforeCommand: func() {}}
	if resp := n.shard.Do(catalog.Call(catalog.OpBootstrap, catalog.Bootstrap{ClusterID: "c", Shards: 1, Replicas: 1, Node: catalog.Node{ID: "n1"}})); resp.Err() != nil {
		t.Fatal(resp.Err())
	}

	resolver, err := policy.New(n)
	if err != nil {
		t.Fatal(err)
	}
	return &policies{node: n, resolver: resolver}, n
}

func (n *catalogNode) Do(_ context.Context, _ uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	n.beforeCommand()
	return fsm.FrameOutcome{Results: []fsm.Result{n.shard.Do(calls[0])}}, nil
}

func (n *catalogNode) AwaitCatalogPropagation(context.Context, uint64) {}

func (n *catalogNode) Query(_ context.Context, _ uint32, calls []fsm.Call) ([]fsm.Result, fsm.Applied, error) {
	return []fsm.Result{n.shard.Query(calls[0])}, fsm.Applied{}, nil
}

// An explicitly set burst is preserved until it is set again or the algorithm changes.
func TestUpdateKeepsBurst(t *testing.T) {
	token := proto.String("token_bucket")
	leaky := proto.String("leaky_bucket")
	for name, tt := range map[string]struct {
		algorithm string
		burst     uint32
		update    *pb.UpdatePolicyRequest
		want      uint32
	}{
		"leaky bucket, other change":                {*leaky, 5, &pb.UpdatePolicyRequest{Description: proto.String("new")}, 5},
		"leaky bucket, new rate":                    {*leaky, 5, &pb.UpdatePolicyRequest{RateLimit: proto.Uint32(9)}, 5},
		"same algorithm":                            {*token, 3, &pb.UpdatePolicyRequest{Algorithm: token}, 3},
		"new algorithm":                             {*token, 3, &pb.UpdatePolicyRequest{Algorithm: leaky}, 1},
		"token bucket with default burst, new rate": {*token, 0, &pb.UpdatePolicyRequest{RateLimit: proto.Uint32(9)}, 9},
		"token bucket with own burst, new rate":     {*token, 3, &pb.UpdatePolicyRequest{RateLimit: proto.Uint32(9)}, 3},
	} {
		s, _ := newPolicies(t)
		p, err := s.CreatePolicy(servetest.Context(t), &pb.CreatePolicyRequest{
			Name: "api", Algorithm: tt.algorithm, RateLimit: 5, TimeWindow: 60, BurstCapacity: tt.burst,
		})
		if err != nil {
			t.Fatal(err)
		}

		tt.update.PolicyId = p.PolicyId
		if p, err = s.UpdatePolicy(servetest.Context(t), tt.update); err != nil || p.BurstCapacity != tt.want {
			t.Errorf("%s: got burst %d, error %v; want %d", name, p.GetBurstCapacity(), err, tt.want)
		}
	}
}

// gRPC clients accept responses of up to 4 MiB.
func TestListEnvoyReturnsSmallPages(t *testing.T) {
	s, n := newPolicies(t)
	const all = 12
	for i := range all {
		n.shard.Do(catalog.Call(catalog.OpPutDomain, catalog.Domain{Name: fmt.Sprintf("d%02d", i), YAML: strings.Repeat("#", 1<<20-100)}))
	}

	var names []string
	pages := 0
	for token, more := "", true; more; more = token != "" {
		resp, err := s.ListEnvoy(servetest.Context(t), &pb.ListEnvoyRequest{PageToken: token})
		if err != nil || proto.Size(resp) > 4<<20 || len(resp.Domains) == 0 {
			t.Fatalf("got a page of %d domains and %d bytes, error %v; want at most 4 MiB", len(resp.GetDomains()), proto.Size(resp), err)
		}

		for _, d := range resp.Domains {
			names = append(names, d.Domain)
		}

		token = resp.NextPageToken
		pages++
	}

	if len(names) != all || !slices.IsSorted(names) || len(slices.Compact(names)) != all || pages > all/2 {
		t.Errorf("got domains %v on %d pages, want each of %d once", names, pages, all)
	}
}

func (n *catalogNode) CatalogView() kv.View { return n.shard.View() }

func (n *catalogNode) WatchCatalog(func()) (stop func()) { return func() {} }

func create(t *testing.T, s *policies, name string) *pb.Policy {
	t.Helper()
	p, err := s.CreatePolicy(servetest.Context(t), &pb.CreatePolicyRequest{Name: name, RateLimit: 5, TimeWindow: 60})
	if err != nil {
		t.Fatal(err)
	}
	return p
}

func TestConcurrentUpdatesWithoutRevisionSucceed(t *testing.T) {
	s, n := newPolicies(t)
	p := create(t, s, "api")

	conflictsLeft := 0
	update := func(req *pb.UpdatePolicyRequest) (*pb.Policy, error) {
		conflictsLeft = 3
		n.beforeCommand = func() {
			if conflictsLeft--; conflictsLeft < 0 {
				return
			}

			before := n.beforeCommand
			n.beforeCommand = func() {}
			if _, err := s.UpdatePolicy(servetest.Context(t), &pb.UpdatePolicyRequest{PolicyId: "api", Description: proto.String(fmt.Sprint(conflictsLeft))}); err != nil {
				t.Errorf("concurrent update: %v", err)
			}

			n.beforeCommand = before
		}
		return s.UpdatePolicy(servetest.Context(t), req)
	}

	got, err := update(&pb.UpdatePolicyRequest{PolicyId: "api", RateLimit: proto.Uint32(9)})
	if err != nil || got.RateLimit != 9 || got.Description != "0" || got.Revision != 5 {
		t.Errorf("got %v, error %v; want rate 9 and revision 5", got, err)
	}

	if _, err := update(&pb.UpdatePolicyRequest{PolicyId: "api", RateLimit: proto.Uint32(10), ExpectedRevision: got.Revision}); serve.KindOf(err) != serve.Conflict {
		t.Errorf("with a revision: got error %v, want a conflict", err)
	}

	n.beforeCommand = func() {}
	create(t, s, "taken")
	if _, err := s.UpdatePolicy(servetest.Context(t), &pb.UpdatePolicyRequest{PolicyId: p.PolicyId, Name: proto.String("taken")}); serve.KindOf(err) != serve.Conflict {
		t.Errorf("name of another policy: got error %v, want a conflict", err)
	}
}

func TestUpdateWithoutChangeExecutesNoCommand(t *testing.T) {
	s, n := newPolicies(t)
	p := create(t, s, "api")
	same := &pb.UpdatePolicyRequest{PolicyId: "api", RateLimit: proto.Uint32(5), Algorithm: proto.String("token_bucket"), Scope: proto.String("client")}
	n.beforeCommand = func() { t.Error("a command was executed") }

	for _, same.ExpectedRevision = range []uint32{0, p.Revision} {
		if got, err := s.UpdatePolicy(servetest.Context(t), same); err != nil || !proto.Equal(got, p) {
			t.Errorf("got %v, error %v; want %v", got, err, p)
		}
	}

	n.beforeCommand = func() {}
	same.ExpectedRevision = 7
	if _, err := s.UpdatePolicy(servetest.Context(t), same); serve.KindOf(err) != serve.Conflict {
		t.Errorf("with another revision: got error %v, want a conflict", err)
	}

	same.ExpectedRevision, same.RateLimit = 0, proto.Uint32(6)
	if got, err := s.UpdatePolicy(servetest.Context(t), same); err != nil || got.Revision != 2 {
		t.Errorf("with a change: got %v, error %v; want revision 2", got, err)
	}
}

// A policy from an older version may have a burst that its algorithm does not use. It can still be changed.
func TestUnusedBurstOfOldPolicyIsRemoved(t *testing.T) {
	s, n := newPolicies(t)
	n.shard.Do(catalog.Call(catalog.OpCreatePolicy, catalog.PolicyEdit{Policy: catalog.Policy{
		Name: "old", Algorithm: "fixed_window", Rate: 5, Burst: 7, WindowMS: 1000, Scope: "client", OnUnavailable: "local",
	}}))

	p, err := s.UpdatePolicy(servetest.Context(t), &pb.UpdatePolicyRequest{PolicyId: "old", RateLimit: proto.Uint32(6)})
	if err != nil || p.BurstCapacity != 0 {
		t.Errorf("got %v, error %v; want no burst", p, err)
	}

	p, err = s.UpdatePolicy(servetest.Context(t), &pb.UpdatePolicyRequest{PolicyId: "old", Algorithm: proto.String("token_bucket"), BurstCapacity: proto.Uint32(9)})
	if err != nil || p.BurstCapacity != 9 {
		t.Errorf("got %v, error %v; want burst 9", p, err)
	}

	if _, err := s.UpdatePolicy(servetest.Context(t), &pb.UpdatePolicyRequest{PolicyId: "old", Algorithm: proto.String("sliding_window"), BurstCapacity: proto.Uint32(9)}); serve.KindOf(err) != serve.Invalid || !strings.Contains(err.Error(), "burst_capacity") {
		t.Errorf("sliding_window with a burst: got error %v, want INVALID", err)
	}
}

func TestDescriptionIsNotTruncated(t *testing.T) {
	s, _ := newPolicies(t)
	for text, ok := range map[string]bool{
		strings.Repeat("x", serve.MaxFieldBytes-1) + "é": true, strings.Repeat("x", maxDescription): true,
		strings.Repeat("x", maxDescription+1): false, strings.Repeat("x", serve.MaxFieldBytes+1) + "\xff": false,
	} {
		p, err := s.CreatePolicy(servetest.Context(t), &pb.CreatePolicyRequest{Name: fmt.Sprintf("p-%d-%v", len(text), ok), RateLimit: 5, TimeWindow: 60, Description: text})
		if (err == nil) != ok || (ok && p.Description != text) {
			t.Errorf("description of %d bytes: got error %v, want valid %v", len(text), err, ok)
		}
	}
}

func TestInvalidTimestampsAreRejected(t *testing.T) {
	s, _ := newPolicies(t)
	create(t, s, "api")

	for name, req := range map[string]*pb.AssignClientsRequest{
		"from": {EffectiveFrom: &timestamppb.Timestamp{Seconds: 1 << 40}}, "to": {EffectiveTo: &timestamppb.Timestamp{Nanos: -1}},
	} {
		req.PolicyId = "api"
		req.ClientIds = []string{"a"}
		if _, err := s.AssignClients(servetest.Context(t), req); serve.KindOf(err) != serve.Invalid || !strings.Contains(err.Error(), name) {
			t.Errorf("%s: got error %v, want INVALID", name, err)
		}
	}
}

func TestInvalidClientIDsAreReportedAndOthersKept(t *testing.T) {
	valid, rejected, err := validClients(t.Context(), "api", []string{"ann", "", "bob", "placeholder"}, map[uint32]string{3: "not a string"})
	if err != nil || strings.Join(valid, " ") != "ann bob" || len(rejected) != 2 || rejected[0].Index != 1 || rejected[1].Index != 3 {
		t.Errorf("got %q, rejected %v, error %v; want ann and bob, and the indexes 1 and 3", valid, rejected, err)
	}
}

// A limit with a low rate that has been charged far beyond its capacity may recover only after thousands of years, which a
// Timestamp cannot represent.
func TestResetTimeIsAtMostYear9999(t *testing.T) {
	p := &plan{matches: []policy.Match{{Policy: &catalog.Policy{}, Limit: limits.Limit{}}}}
	resp := (&service{}).response(p, false, []limits.LimitResult{{ResetIn: 1 << 60}}, 1_700_000_000_000)
	if err := resp.ResetTime.CheckValid(); err != nil || resp.ResetTime.AsTime().Year() != 9999 {
		t.Errorf("got reset time %v, error %v; want the year 9999", resp.ResetTime, err)
	}
}

func TestNumberOfDomainsIsLimited(t *testing.T) {
	c := servetest.New(t, nil, Type)
	defer c.Close()

	s := pb.NewPoliciesClient(c.Conn)
	yaml := func(i int) *pb.ImportEnvoyRequest {
		return &pb.ImportEnvoyRequest{Yaml: fmt.Sprintf("domain: d%d\ndescriptors: [{key: k, rate_limit: {unit: second, requests_per_unit: 1}}]", i)}
	}

	for i := range maxDomains {
		if _, err := s.ImportEnvoy(servetest.Context(t), yaml(i)); err != nil {
			t.Fatal(err)
		}
	}

	if _, err := s.ImportEnvoy(servetest.Context(t), yaml(maxDomains)); serve.KindOf(err) != serve.Exhausted {
		t.Errorf("one domain too many: got error %v, want EXHAUSTED", err)
	}
	if _, err := s.ImportEnvoy(servetest.Context(t), yaml(0)); err != nil {
		t.Errorf("replace an existing domain: %v", err)
	}
	if _, err := s.DeleteEnvoy(servetest.Context(t), &pb.DeleteEnvoyRequest{Domain: "d0"}); err != nil {
		t.Fatal(err)
	}

	list, err := s.ListEnvoy(servetest.Context(t), &pb.ListEnvoyRequest{})
	if err != nil || len(list.Domains) != maxDomains-1 {
		t.Errorf("got %d domains, error %v; want %d", len(list.Domains), err, maxDomains-1)
	}

	ctx := metadata.NewIncomingContext(servetest.Context(t), metadata.Pairs("holdfast-actor", "alice"))
	if _, err := s.ImportEnvoy(ctx, yaml(maxDomains)); err != nil {
		t.Errorf("after a domain was deleted: %v", err)
	}

	list, err = s.ListEnvoy(servetest.Context(t), &pb.ListEnvoyRequest{})
	if err != nil || !slices.ContainsFunc(list.Domains, func(d *pb.EnvoyDomain) bool { return d.Actor == "alice" && d.UpdatedAt.IsValid() }) {
		t.Errorf("got error %v; want no error, and a domain with the actor and time of its import", err)
	}
}
