package limits

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/envoyrls"
)

// ImportEnvoy implements the service.
func (s *policies) ImportEnvoy(ctx context.Context, q *pb.ImportEnvoyRequest) (*pb.ImportEnvoyResponse, error) {
	d, err := envoyrls.Parse(q.Yaml)
	if err != nil {
		return nil, serve.Invalidf("yaml: %v", err)
	}
	if err := cmp.Or(serve.CheckText("domain", d.Name), namesOf(ctx, access.Admin).Allow(d.Name)); err != nil {
		return nil, err
	}
	if !q.DryRun {
		known, err := s.domains()
		if err != nil {
			return nil, err
		}
		isNew := !slices.ContainsFunc(known, func(k catalog.Domain) bool { return k.Name == d.Name })
		if isNew && len(known) >= maxDomains {
			return nil, fsm.Errorf(fsm.Exhausted, "there are already %d domains: delete one first", len(known))
		}
		if err := s.putDomain(ctx, catalog.Domain{Name: d.Name, YAML: q.Yaml, Actor: serve.Actor(ctx)}); err != nil {
			return nil, err
		}
	}
	return &pb.ImportEnvoyResponse{Domain: d.Name, Rules: uint32(d.Rules)}, nil
}

// maxDomains is the maximum number of domains, because every node keeps them in memory. Concurrent imports can exceed
// it slightly.
const maxDomains = 1000

// domains returns the domains in this node's copy of the catalog.
func (s *policies) domains() ([]catalog.Domain, error) {
	view := s.node.CatalogView()
	defer view.Close()
	return catalog.AllDomains(catalog.View(view))
}

func (s *policies) putDomain(ctx context.Context, d catalog.Domain) error {
	_, err := commit[catalog.Nothing](ctx, s, catalog.Call(catalog.OpPutDomain, d))
	return err
}

// envoyPage is the size of YAML in bytes after which a page ends. With the last domain it is at most 3 MiB, and gRPC
// clients accept 4 MiB.
const envoyPage = 2 << 20

// ListEnvoy implements the service.
func (s *policies) ListEnvoy(ctx context.Context, q *pb.ListEnvoyRequest) (*pb.ListEnvoyResponse, error) {
	view := s.node.CatalogView()
	defer view.Close()
	r, size := &pb.ListEnvoyResponse{}, 0
	own, seen := namesOf(ctx, access.Read), uint32(0)
	err := catalog.DomainsAfter(catalog.View(view), q.PageToken, func(d catalog.Domain) bool {
		if !own.Has(d.Name) {
			return true
		}
		if seen++; size >= envoyPage {
			r.NextPageToken = r.Domains[len(r.Domains)-1].Domain
			return !own.All() // the catalog has no total for a tenant
		}
		r.Domains = append(r.Domains, &pb.EnvoyDomain{Domain: d.Name, Yaml: d.YAML, Actor: d.Actor, UpdatedAt: serve.Timestamp(d.Updated)})
		size += len(d.YAML)
		return true
	})
	if err == nil && q.PageToken == "" {
		if r.Total = &seen; own.All() {
			r.Total, err = s.total(catalog.List{Domains: true})
		}
	}
	return r, err
}

// DeleteEnvoy implements the service.
func (s *policies) DeleteEnvoy(ctx context.Context, q *pb.DeleteEnvoyRequest) (*pb.DeleteEnvoyResponse, error) {
	known, err := s.domains()
	if err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(known, func(d catalog.Domain) bool { return d.Name == q.Domain }) {
		return nil, fsm.Errorf(fsm.NotFound, "no domain %q", q.Domain)
	}
	if err := s.putDomain(ctx, catalog.Domain{Name: q.Domain, Actor: serve.Actor(ctx)}); err != nil { // a domain without YAML is deleted
		return nil, err
	}
	return &pb.DeleteEnvoyResponse{}, nil
}
