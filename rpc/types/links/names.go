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

// Access to a link is granted by the name of the link's owner. For an existing link, the shard checks the owner; see
// domains.AddressFor. Using a code in a domain other than the default one also requires a grant for that domain's name.

// ownerName returns the name that a grant must cover for the client to assign a link to user. A link without an owner requires "*".
func ownerName(user string) string { return cmp.Or(user, "*") }

// createNames returns the names that the client's grants must cover for req. The other ...Names functions do the same for
// their requests.
func (s *service) createNames(req *pb.CreateRequest) []string {
	return tenant.NonEmpty(ownerName(req.GetUserId()), s.domains.GrantName(req.GetDomain()))
}

// allowImported returns a permission error if req is a restricted import and p is not an admin of all links. An import is restricted if
// the link is taken down, or if its code has trailing punctuation. For example, the code "docs." would capture visitors of "docs" who
// copied the link from the end of a sentence.
func allowImported(p *access.Principal, req *pb.CreateRequest) error {
	adminOnly := req.Imported.GetTakedownReason() != "" || (req.Imported != nil && target.HasTrailingPunct(req.Alias))
	if adminOnly && shards.KeepTakenDown(p) {
		return serve.Deny(p, access.Admin, access.Links, "*")
	}
	return nil
}

func (s *service) batchNames(req *pb.CreateBatchRequest) (names []string) {
	for i, item := range req.Links {
		if _, isUnreadable := req.Unreadable[uint32(i)]; !isUnreadable { // an unreadable link is rejected anyway
			names = append(names, s.createNames(item)...)
		}
	}

	slices.Sort(names)
	return slices.Compact(names)
}

func (s *service) updateNames(req *pb.UpdateRequest) (names []string) {
	if req.Alias != nil {
		names = tenant.NonEmpty(s.domains.GrantName(req.Domain))
	}
	if req.UserId != nil || slices.Contains(req.Clear, "user_id") {
		names = append(names, ownerName(req.GetUserId()))
	}
	return names
}

func searchNames(req *pb.SearchRequest) []string { return tenant.NonEmpty(req.UserId) }
