package shards

import (
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
)

// Owners returns the patterns of the owners for whose links p has a role, for an Address or a Scan.
func Owners(p *access.Principal, role access.Role) []string {
	return tenant.Of(p, role, access.Links).Patterns()
}

// KeepTakenDown reports whether the commands of p must not free the codes of links that are taken down.
func KeepTakenDown(p *access.Principal) bool {
	return !p.MayAll(access.Admin, access.Links, "")
}
