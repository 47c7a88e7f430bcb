package shards

import (
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
)

// OwnerPatterns returns the name patterns of the users whose links p may access with the given role, or nil for all users. The
// shard enforces them through Address.Owners or Scan.Owners.
func OwnerPatterns(p *access.Principal, role access.Role) []string {
	return tenant.Of(p, role, access.Links).Patterns()
}

// KeepTakenDown reports whether a link that is taken down must keep its code when p changes or deletes links. It is true unless p is an
// admin of all links.
func KeepTakenDown(p *access.Principal) bool {
	return !p.MayAll(access.Admin, access.Links, "")
}
