package index

import (
	"cmp"
	"context"
	"slices"
	"strings"

	"golang.org/x/text/language"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/rpc/container"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// withDefaults returns a copy of req with defaults filled in.
func withDefaults(req *pb.SuggestIndex) *pb.SuggestIndex {
	x := &pb.SuggestIndex{Language: new("en"), MinUsers: new(uint32(20)), MaxStale: new(10.0)}
	if proto.Merge(x, req); len(x.Profiles) == 0 {
		x.Profiles = []*pb.SuggestProfile{{Name: "default"}}
	}

	for _, p := range x.Profiles {
		p.Share, p.Trending, p.Personal = cmp.Or(p.Share, new(1.0)), cmp.Or(p.Trending, new(1.0)), cmp.Or(p.Personal, new(1.0))
	}
	return x
}

func checkSettings(x *pb.SuggestIndex) error {
	const maxUsers, longestStale, maxProfiles, maxTag = 1000, 24 * 3600, 8, 35
	var c check.Fields
	c.Add(CheckName(x.Index))
	if _, err := language.Parse(x.GetLanguage()); err != nil || len(x.GetLanguage()) > maxTag {
		c.Failf("language %.64q: use a tag such as en or de-AT", x.GetLanguage())
	}

	isWeb := strings.HasPrefix(x.GetSearchUrl(), "https://") || strings.HasPrefix(x.GetSearchUrl(), "http://")
	if isTemplate := isWeb && strings.Contains(x.GetSearchUrl(), "{searchTerms}"); c.Text("search_url", x.GetSearchUrl()) != "" && !isTemplate {
		c.Failf("search_url must be an http or https URL with {searchTerms}")
	}

	c.Between("min_users", float64(x.GetMinUsers()), 1, maxUsers)
	c.Between("max_stale", x.GetMaxStale(), 1, longestStale)
	c.AtMost("profiles", len(x.Profiles), maxProfiles, "entries")

	shares := 0.0
	for i, p := range x.Profiles[:min(len(x.Profiles), maxProfiles)] {
		c.Add(check.Name("the name of a profile", p.Name, maxName))
		c.Between("share", p.GetShare(), 0, 1e6)
		c.Between("trending", p.GetTrending(), 0, 10)
		c.Between("personal", p.GetPersonal(), 0, 10)
		if shares += p.GetShare(); slices.ContainsFunc(x.Profiles[:i], func(other *pb.SuggestProfile) bool { return other.Name == p.Name }) {
			c.Failf("two profiles have the name %.64q", p.Name)
		}
	}

	if shares == 0 {
		c.Failf("some profile needs a share above 0")
	}
	return c.Err
}

func show(stored serve.Setting[*pb.StoredSuggestIndex]) *pb.SuggestIndex {
	return proto.CloneOf(stored.Value.Index)
}

// Put implements PutIndex. It also returns the previous index, which is the zero value for a new one.
func (s *Set) Put(ctx context.Context, req *pb.SuggestIndex) (Index, *pb.SuggestIndex, error) {
	if err := quota.Check(s.node, req.QuotaBytes); err != nil {
		return Index{}, nil, err
	}

	old, x, err := s.containers.Put(ctx, req.Index, req.Revision, func(old *pb.StoredSuggestIndex) (*pb.StoredSuggestIndex, error) {
		return s.applyRequest(ctx, req, old)
	})
	if err != nil {
		return Index{}, nil, err
	}

	if old != nil && x.GetPublic() && !old.Index.GetPublic() {
		serve.Warnf(ctx, "the index is public now: its phrases, including those learned from searches, are served without a credential")
	}
	if before := old.GetIndex().GetMinUsers(); x.GetMinUsers() < before {
		serve.Warnf(ctx, "others now see a phrase once %d users have searched for it, instead of %d", x.GetMinUsers(), before)
	}
	if x.GetPublic() && x.GetMinUsers() < 3 {
		serve.Warnf(ctx, "with min_users %d, anyone can see what a single user searches for: raise it", x.GetMinUsers())
	}
	return Index{old}, x, nil
}

// applyRequest returns the index that results from applying a request to old, which is nil for a new index.
func (s *Set) applyRequest(ctx context.Context, req *pb.SuggestIndex, old *pb.StoredSuggestIndex) (*pb.StoredSuggestIndex, error) {
	stored := proto.CloneOf(old)
	if old == nil {
		stored = &pb.StoredSuggestIndex{
			Id: container.RandomBytes(pages.OwnerSize), Secret: container.RandomBytes(secretSize), Share: access.From(ctx).AccountName(),
			Index: &pb.SuggestIndex{QuotaBytes: quota.Initial(s.node, false)},
		}
	}

	merged, err := container.Merge(stored.Index, req)
	if err != nil {
		return nil, err
	}

	x := withDefaults(merged)
	if err := checkSettings(x); err != nil {
		return nil, err
	}

	x.Language = new(language.Make(x.GetLanguage()).String())
	if !slices.EqualFunc(x.Profiles, stored.Index.Profiles, func(a, b *pb.SuggestProfile) bool { return proto.Equal(a, b) }) {
		stored.Experiment++
	}
	stored.Index = x
	return stored, nil
}

// Get implements GetIndex.
func (s *Set) Get(ctx context.Context, req *pb.SuggestIndexRequest) (*pb.SuggestIndex, error) {
	return s.containers.Get(ctx, req.Index)
}

// List implements ListIndexes.
func (s *Set) List(ctx context.Context, req *pb.ListSuggestIndexesRequest) (*pb.SuggestIndexes, error) {
	page, next, err := s.containers.List(ctx, req.PageSize, req.PageToken)
	return &pb.SuggestIndexes{Indexes: page, NextPageToken: next}, err
}

// Delete deletes an index with its rules, and calls drop to delete its data.
func (s *Set) Delete(ctx context.Context, req *pb.DeleteSuggestIndexRequest, drop func(Index) error) error {
	return s.containers.DeleteWithData(ctx, req.Index, req.Revision, func(stored *pb.StoredSuggestIndex) error {
		if err := drop(Index{stored}); err != nil {
			return err
		}
		return container.DeleteChildren(ctx, s.rules, req.Index, 0)
	})
}
