package links

import (
	"cmp"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
	"github.com/holdfastdb/holdfast/rpc/types/links/target"
)

// Grants refer to a link by its owner. For an existing link, the shard checks the owner; see domains.AddressFor. Taking a
// code in a domain other than the default one also requires a grant for that domain's name.

// ownerName returns the name that a grant must cover to make user the owner. A link without an owner requires "*".
func ownerName(user string) string { return cmp.Or(user, "*") }

func (s *service) createNames(req *pb.CreateRequest) []string {
	return tenant.Given(ownerName(req.GetUserId()), s.domains.GrantName(req.GetDomain()))
}

// allowImported checks the two kinds of import that only an admin of all links may make: a link that is taken down, and a
// code with trailing punctuation. Such a code is how a shorter one may appear in pasted text, so it could capture that
// link's visitors.
func allowImported(p *access.Principal, req *pb.CreateRequest) error {
	adminOnly := req.Imported.GetTakedownReason() != "" || (req.Imported != nil && target.HasTrailingPunct(req.Alias))
	if adminOnly && shards.KeepTakenDown(p) {
		return serve.Deny(p, access.Admin, access.Links, "*")
	}
	return nil
}

func (s *service) batchNames(req *pb.CreateBatchRequest) (names []string) {
	for _, one := range req.Links {
		if one.Unreadable == "" { // an unreadable link is rejected anyway
			names = append(names, s.createNames(one)...)
		}
	}

	slices.Sort(names)
	return slices.Compact(names)
}

func (s *service) updateNames(req *pb.UpdateRequest) (names []string) {
	if req.Alias != nil {
		names = tenant.Given(s.domains.GrantName(req.Domain))
	}
	if req.UserId != nil || slices.Contains(req.Clear, "user_id") {
		names = append(names, ownerName(req.GetUserId()))
	}
	return names
}

func searchNames(req *pb.SearchRequest) []string { return tenant.Given(req.UserId) }
