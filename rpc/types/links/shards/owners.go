package shards

import (
	"fmt"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// ownersLevel is the feature level from which shards know the restrictions of callers.
const ownersLevel = 3

// Owners returns the patterns of the owners for whose links p has a role, for an Address or a Scan.
func Owners(n serve.Node, p *access.Principal, role access.Role) ([]string, error) {
	owners := tenant.Of(p, role, access.Links).Patterns()
	if owners != nil && !serve.AllHaveLevel(n, ownersLevel) {
		return nil, fmt.Errorf("%w: grants for some links", fsm.ErrTooNew)
	}
	return owners, nil
}

// KeepTakenDown reports whether the commands of p must not free the codes of links that are taken down.
func KeepTakenDown(n serve.Node, p *access.Principal) bool {
	return !p.MayAll(access.Admin, access.Links, "") && serve.AllHaveLevel(n, ownersLevel)
}
