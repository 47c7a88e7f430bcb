package links

import (
	"cmp"
	"slices"

	"github.com/holdfastdb/holdfast/rpc/types/links/target"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

// The name of a link in grants is its owner. Shards check it; see domains.AddressFor. Taking a code in a domain other
// than the default one also needs the name of the domain.

// ownerName returns the name for a new owner. Links without one belong to the whole area.
func ownerName(user string) string { return cmp.Or(user, "*") }

func (s *service) createNames(q *pb.CreateRequest) []string {
	return tenant.Given(ownerName(q.GetUserId()), s.domains.GrantName(q.GetDomain()))
}

// allowImported returns a denial if only an admin of all links may import a link: it is taken down, or its code is how
// another code may look in a pasted text, so it could capture the visitors of that link.
func allowImported(p *access.Principal, q *pb.CreateRequest) error {
	reserved := q.Imported.GetTakedownReason() != "" || (q.Imported != nil && target.EndsClinging(q.Alias))
	if reserved && shards.KeepTakenDown(p) {
		return serve.Deny(p, access.Admin, access.Links, "*")
	}
	return nil
}

func (s *service) batchNames(q *pb.CreateBatchRequest) (names []string) {
	for _, one := range q.Links {
		if one.Unreadable == "" { // otherwise it is refused anyway
			names = append(names, s.createNames(one)...)
		}
	}

	slices.Sort(names)
	return slices.Compact(names)
}

func (s *service) updateNames(q *pb.UpdateRequest) (names []string) {
	if q.Alias != nil {
		names = tenant.Given(s.domains.GrantName(q.Domain))
	}
	if q.UserId != nil || slices.Contains(q.Clear, "user_id") {
		names = append(names, ownerName(q.GetUserId()))
	}
	return names
}

func searchNames(q *pb.SearchRequest) []string { return tenant.Given(q.UserId) }
