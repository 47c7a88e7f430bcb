package domains

import (
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// AddressFor is like Address, but the address matches only links on whose owners p has the role.
func (ds *Domains) AddressFor(p *access.Principal, role access.Role, domain, code string) (*pb.Address, error) {
	a, err := ds.Address(domain, code)
	if err != nil {
		return nil, err
	}
	a.Owners = shards.Owners(p, role)
	return a, nil
}

// GrantName returns the name by which grants refer to a domain, or "" for the default domain, which all clients share.
func (ds *Domains) GrantName(domain string) string {
	d, err := ds.Named(domain)
	if err != nil {
		return domain
	}
	return Stored(d)
}

func (ds *Domains) names(req *pb.DomainName) []string { return tenant.Given(ds.GrantName(req.Name)) }
