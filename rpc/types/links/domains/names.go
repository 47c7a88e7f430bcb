package domains

import (
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// AddressFor returns the address of the link identified by domain and code, restricted to what p may access: the shard reports the
// link as not found unless p has the role for the link's owner.
func (ds *Domains) AddressFor(p *access.Principal, role access.Role, domain, code string) (*pb.Address, error) {
	a, err := ds.Address(domain, code)
	if err != nil {
		return nil, err
	}
	a.Owners = shards.OwnerPatterns(p, role)
	return a, nil
}

// GrantName returns the name by which grants refer to a domain, or "" for the default domain, which all clients share.
func (ds *Domains) GrantName(domain string) string {
	d, err := ds.Lookup(domain)
	if err != nil {
		return domain
	}
	return StoredName(d)
}

// names returns the resource names that the client's grants must cover for req.
func (ds *Domains) names(req *pb.DomainName) []string { return tenant.NonEmpty(ds.GrantName(req.Name)) }
