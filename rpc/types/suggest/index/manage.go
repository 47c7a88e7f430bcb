package index

import (
	"cmp"
	"context"
	"crypto/rand"
	"slices"
	"strings"

	"golang.org/x/text/language"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/rpc/quota"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// withDefaults returns a copy of req with defaults filled in.
func withDefaults(req *pb.SuggestIndex) *pb.SuggestIndex {
	x := &pb.SuggestIndex{Language: "en", MinUsers: 20, MaxStale: 10}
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
	if _, err := language.Parse(x.Language); err != nil || len(x.Language) > maxTag {
		c.Failf("language %.64q: use a tag such as en or de-AT", x.Language)
	}

	isWeb := strings.HasPrefix(x.SearchUrl, "https://") || strings.HasPrefix(x.SearchUrl, "http://")
	if isTemplate := isWeb && strings.Contains(x.SearchUrl, "{searchTerms}"); c.Text("search_url", x.SearchUrl) != "" && !isTemplate {
		c.Failf("search_url must be an http or https URL with {searchTerms}")
	}

	c.Between("min_users", float64(x.MinUsers), 1, maxUsers)
	c.Between("max_stale", x.MaxStale, 1, longestStale)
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

// ownedBy returns a predicate for serve.Settings.CheckFairShare that reports whether the client owns a setting, or nil if the client
// administers all indexes. A setting's name must begin with the name of its index.
func ownedBy[P any](ctx context.Context) func(serve.Setting[P]) bool {
	own := tenant.From(ctx, serve.Admin, Area)
	if own.All() {
		return nil
	}

	return func(s serve.Setting[P]) bool {
		name, _, _ := strings.Cut(s.Name, " ")
		return own.Owns(name)
	}
}

func randomBytes(size int) []byte {
	b := make([]byte, size)
	_, _ = rand.Read(b) // never fails
	return b
}

// Put implements PutIndex.
func (s *Set) Put(ctx context.Context, req *pb.SuggestIndex) (*pb.SuggestIndex, error) {
	if err := cmp.Or(checkSettings(withDefaults(req)), quota.Check(s.node, req.QuotaBytes)); err != nil {
		return nil, err
	}
	stored, err := s.indexes.Update(ctx, req.Index, func(old *pb.StoredSuggestIndex) (*pb.StoredSuggestIndex, error) { return s.applyRequest(ctx, req, old) })
	return stored.GetIndex(), err
}

// applyRequest returns the index that results from applying a request to old, which is nil for a new index.
func (s *Set) applyRequest(ctx context.Context, req *pb.SuggestIndex, old *pb.StoredSuggestIndex) (*pb.StoredSuggestIndex, error) {
	x := withDefaults(req)
	stored := proto.CloneOf(old)
	switch {
	case stored.GetDeleting():
		return nil, serve.Errorf(serve.Conflict, "the index is being deleted: delete it again first")
	case old == nil:
		if err := s.indexes.CheckFairShare(ownedBy[*pb.StoredSuggestIndex](ctx)); err != nil {
			return nil, err
		}
		stored = &pb.StoredSuggestIndex{Id: randomBytes(pages.OwnerSize), Secret: randomBytes(secretSize), Share: access.From(ctx).AccountName()}
		x.QuotaBytes = cmp.Or(x.QuotaBytes, quota.Initial(s.node, false))
	default:
		x.QuotaBytes = cmp.Or(x.QuotaBytes, stored.Index.QuotaBytes)
	}

	x.Language = language.Make(cmp.Or(req.Language, stored.Index.GetLanguage(), x.Language)).String()
	if !slices.EqualFunc(x.Profiles, stored.Index.GetProfiles(), func(a, b *pb.SuggestProfile) bool { return proto.Equal(a, b) }) {
		stored.Experiment++
	}
	if x.Public && x.MinUsers < 3 {
		serve.Warnf(ctx, "with min_users %d, anyone can see what a single user searches for: raise it", x.MinUsers)
	}
	if before := stored.Index.GetMinUsers(); req.MinUsers == 0 && before > x.MinUsers {
		serve.Warnf(ctx, "min_users is back at its default of %d: to keep %d, give it again", x.MinUsers, before)
	}

	stored.Index = x
	return stored, nil
}

// Get implements GetIndex.
func (s *Set) Get(ctx context.Context, req *pb.SuggestIndexRequest) (*pb.SuggestIndex, error) {
	x, err := s.Find(ctx, req.Index)
	return proto.CloneOf(x.GetIndex()), err
}

// List implements ListIndexes.
func (s *Set) List(ctx context.Context, req *pb.ListSuggestIndexesRequest) (*pb.SuggestIndexes, error) {
	size, err := serve.PageSize(req.PageSize)
	if err := cmp.Or(err, serve.CheckText("page_token", req.PageToken)); err != nil {
		return nil, err
	}

	resp, readable := &pb.SuggestIndexes{}, tenant.From(ctx, serve.Read, Area)
	for _, stored := range s.indexes.All() {
		if stored.Name <= req.PageToken || !readable.Has(stored.Name) {
			continue
		}

		if len(resp.Indexes) == size {
			resp.NextPageToken = resp.Indexes[size-1].Index
			break
		}
		resp.Indexes = append(resp.Indexes, proto.CloneOf(stored.Value.Index))
	}

	return resp, nil
}

// Delete marks an index as being deleted, calls drop to delete its data, and deletes its settings last. This order never leaves
// orphaned data.
func (s *Set) Delete(ctx context.Context, name string, drop func(context.Context, Index) error) error {
	if err := cmp.Or(CheckName(name), s.CatchUp(ctx)); err != nil {
		return err
	}

	stored, err := s.indexes.Update(ctx, name, func(old *pb.StoredSuggestIndex) (*pb.StoredSuggestIndex, error) {
		if old == nil {
			return nil, ErrNotFound(name)
		}
		closed := proto.CloneOf(old)
		closed.Deleting = true
		return closed, nil
	})
	if err != nil {
		return err
	}

	err = drop(ctx, Index{stored})
	for _, rule := range s.RulesOf(name) {
		if err == nil {
			err = s.rules.Delete(ctx, rule.Name)
		}
	}

	if err != nil {
		return serve.Errorf(serve.Unavailable, "the index is closed, but some of its data is left: delete it again (%v)", err)
	}
	return s.indexes.Delete(ctx, name)
}
