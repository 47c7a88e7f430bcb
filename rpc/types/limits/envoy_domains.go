package limits

import (
	"cmp"
	"context"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/envoyrls"
)

// ImportEnvoy implements the service.
func (s *policies) ImportEnvoy(ctx context.Context, req *pb.ImportEnvoyRequest) (*pb.ImportEnvoyResponse, error) {
	if err := budget.FromContext(ctx).Reserve(ctx, envoyrls.ParseMemory(req.Yaml)); err != nil {
		return nil, err
	}

	d, err := envoyrls.Parse(req.Yaml)
	if err != nil {
		return nil, serve.Invalidf("yaml: %v", err)
	}

	if err := cmp.Or(serve.CheckText("domain", d.Name), namesOf(ctx, access.Admin).Allow(d.Name)); err != nil {
		return nil, err
	}

	// Imports are serialized, so that each one is checked against the capacity that remains after the previous one.
	select {
	case s.importing <- struct{}{}:
		defer func() { <-s.importing }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	_, err = commit[catalog.Empty](ctx, s, func() (call fsm.Call, _ error) {
		if !req.DryRun {
			call = catalog.Call(catalog.OpPutDomain, catalog.Domain{Name: d.Name, YAML: req.Yaml, Actor: serve.Actor(ctx)})
		}
		return call, s.checkCapacity(namesOf(ctx, access.Admin), d)
	})
	return &pb.ImportEnvoyResponse{Domain: d.Name, Rules: uint32(d.Rules)}, err
}

// Limits on the number and the total memory, in bytes, of Envoy domains, because every node keeps all of them in memory.
// Concurrent imports through different nodes can exceed the limits slightly.
const maxDomains, maxDomainMemory = 1000, 64 << 20

// checkCapacity returns an error if importing a domain would exceed maxDomains or maxDomainMemory, or the tenant's fair share of them.
func (s *policies) checkCapacity(names tenant.Names, d *envoyrls.Domain) error {
	count := tenant.Use{More: 1}
	memory := tenant.Use{More: d.Memory}
	for name, other := range s.envoy.Domains() {
		count.Add(1, names.Owns(name))
		memory.Add(other.Memory, names.Owns(name))
		if name == d.Name {
			count.More, memory.More = 0, d.Memory-other.Memory
		}
	}

	return cmp.Or(
		tenant.Cap{Max: maxDomains, Unit: "domains for Envoy", Advice: "delete one"}.Check(names, count),
		tenant.Cap{Max: maxDomainMemory, Unit: "bytes of memory for Envoy's domains", Advice: "delete one, or make it smaller"}.Check(names, memory),
	)
}

// envoyPageBytes is the total size of YAML at which ListEnvoy stops adding domains to a page of results. Including its last domain,
// a page is at most 3 MiB, below the 4 MiB that gRPC clients accept by default.
const envoyPageBytes = 2 << 20

// ListEnvoy implements the service.
func (s *policies) ListEnvoy(ctx context.Context, req *pb.ListEnvoyRequest) (*pb.ListEnvoyResponse, error) {
	view := s.node.CatalogView()
	defer view.Close()

	resp := &pb.ListEnvoyResponse{}
	size := 0

	granted := namesOf(ctx, access.Read)
	seen := uint32(0)
	err := catalog.DomainsAfter(catalog.View(view), req.PageToken, func(d catalog.Domain) bool {
		if !granted.Has(d.Name) {
			return true
		}

		if seen++; size >= envoyPageBytes {
			resp.NextPageToken = resp.Domains[len(resp.Domains)-1].Domain
			return !granted.All() // for a tenant, keep scanning to count its domains
		}

		resp.Domains = append(resp.Domains, &pb.EnvoyDomain{Domain: d.Name, Yaml: d.YAML, Actor: d.Actor, UpdatedAt: serve.Timestamp(d.Updated)})
		size += len(d.YAML)
		return true
	})
	if err == nil && req.PageToken == "" {
		if resp.Total = &seen; granted.All() {
			resp.Total, err = s.total(catalog.List{Domains: true})
		}
	}

	return resp, err
}

// DeleteEnvoy implements the service.
func (s *policies) DeleteEnvoy(ctx context.Context, req *pb.DeleteEnvoyRequest) (*pb.DeleteEnvoyResponse, error) {
	_, err := commit[catalog.Empty](ctx, s, func() (none fsm.Call, _ error) {
		view := s.node.CatalogView()
		_, found, err := catalog.FindDomain(catalog.View(view), req.Domain)
		if err := cmp.Or(err, view.Close()); err != nil {
			return none, err
		}
		if !found {
			return none, fsm.Errorf(fsm.NotFound, "no domain %q", req.Domain)
		}

		// Empty YAML deletes the domain.
		return catalog.Call(catalog.OpPutDomain, catalog.Domain{Name: req.Domain, Actor: serve.Actor(ctx)}), nil
	})
	return &pb.DeleteEnvoyResponse{}, err
}

// caps returns the limits on Envoy domains and their current usage, for metrics.
func (s *policies) caps() []serve.Cap {
	sum := func(of func(*envoyrls.Domain) int64) func() int64 {
		return func() (n int64) {
			for _, d := range s.envoy.Domains() {
				n += of(d)
			}
			return n
		}
	}

	return []serve.Cap{
		{Name: "envoy_domains", Max: maxDomains, Used: sum(func(*envoyrls.Domain) int64 { return 1 })},
		{Name: "envoy_memory_bytes", Max: maxDomainMemory, Used: sum(func(d *envoyrls.Domain) int64 { return d.Memory })},
	}
}
