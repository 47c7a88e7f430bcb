package domains

import (
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// AddressFor is like Address, but the address finds only links for whose owners p has a role.
func (ds *Domains) AddressFor(p *access.Principal, role access.Role, domain, code string) (*pb.Address, error) {
	a, err := ds.Address(domain, code)
	if err != nil {
		return nil, err
	}
	a.Owners = shards.Owners(p, role)
	return a, nil
}

// GrantName returns the name of a domain in grants, or "" for the default domain, which all callers share.
func (ds *Domains) GrantName(domain string) string {
	d, err := ds.Named(domain)
	if err != nil {
		return domain
	}
	return Stored(d)
}

func (ds *Domains) names(q *pb.DomainName) []string { return tenant.Given(ds.GrantName(q.Name)) }
