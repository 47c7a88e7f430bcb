package suggest

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"strings"
	"time"
	"unicode"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/copies"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/rank"
)

func queryOf(req *pb.SuggestQuery, now time.Time) (*rank.Query, error) {
	const defaultLimit, maxAlternatives = 10, 8
	var c check.Fields
	query := &rank.Query{
		Limit: int(cmp.Or(req.Limit, defaultLimit)), Phonetic: req.Input == pb.Voice, Explain: req.Explain,
		EndsWord: strings.TrimRightFunc(req.Q, unicode.IsSpace) != req.Q, Now: now,
	}
	c.Between("limit", float64(query.Limit), 1, rank.MaxLimit)
	c.AtMost("alt", len(req.Alt), maxAlternatives, "entries")

	c.Add(check.OneOf("input", cmp.Or(req.Input, pb.Text), pb.Text, pb.Voice))

	for i := 0; i <= len(req.Alt) && c.Err == nil; i++ {
		what := "q"
		text := req.Q
		if i > 0 {
			what = "alt"
			text = req.Alt[i-1]
		}

		form, err := index.Normalize(what, text)
		if c.Add(err); form != "" && !slices.Contains(query.Forms, form) {
			query.Forms = append(query.Forms, form)
		}
	}

	return query, c.Err
}

// findReadable returns an index if the client may read it, or if it is public and mayBePublic is set. Otherwise it returns an error
// that does not reveal whether the index exists.
func (s *service) findReadable(ctx context.Context, name string, mayBePublic bool) (index.Index, error) {
	own := tenant.From(ctx, serve.Read, Area)
	if own.Has(name) {
		return s.indexes.Find(ctx, name)
	}

	// An unauthenticated client must not be able to trigger a request to the catalog's leader.
	if x, exists := s.indexes.Cached(name); exists && x.Index.GetPublic() && mayBePublic {
		return x, nil
	}
	return index.Index{}, own.Allow(name)
}

func (s *service) complete(ctx context.Context, req *pb.SuggestQuery) (*pb.Suggestions, error) {
	mayBePublic := req.User == "" && !req.Explain
	x, err := s.findReadable(ctx, req.Index, mayBePublic)
	if err != nil {
		return nil, err
	}

	user, userErr := userFor(ctx, req.User)
	query, err := queryOf(req, serve.Now(s.env.Node))
	if err := cmp.Or(userErr, err); err != nil {
		return nil, err
	}
	if ticketUser(ctx) != "" && (req.Explain || !tenant.From(ctx, serve.Read, Area).Has(req.Index)) {
		return nil, serve.Errorf(serve.PermissionDenied, "a ticket is for one index, and cannot ask for explanations")
	}

	c, err := s.copies.Get(ctx, x)

	// Check access again, because the node may have received newer settings while it waited for the index's in-memory copy.
	current, settingsErr := s.findReadable(ctx, req.Index, mayBePublic)
	if settingsErr != nil {
		return nil, settingsErr
	}
	if err == nil && !bytes.Equal(current.Id, x.Id) {
		err = serve.Errorf(serve.Unavailable, "the index was replaced: try again")
	}

	if err != nil {
		s.byOutcome[outcomeUnavailable].Inc()
		return nil, err
	}
	return s.suggestions(ctx, current, c, query, user), nil
}

func (s *service) suggestions(ctx context.Context, x index.Index, c *copies.Copy, query *rank.Query, user string) *pb.Suggestions {
	profile := x.Index.Profiles[x.ProfileOf(user)]
	query.View, query.Trends, query.Rules, query.Trending, query.Personal = c.View, c.Trends, c.Rules, profile.GetTrending(), profile.GetPersonal()
	if user != "" && query.Personal > 0 {
		query.User = s.userOf(ctx, x, user)
	}

	resp := &pb.Suggestions{Profile: profile.Name, AgeMs: uint32(time.Since(c.ConfirmedAt).Milliseconds())}
	outcome := outcomeFound

	switch resp.Suggestions, resp.Partial = rank.Suggest(query); {
	case resp.Partial:
		outcome = outcomePartial
	case len(resp.Suggestions) == 0:
		outcome = outcomeEmpty
	}

	s.byOutcome[outcome].Inc()
	return resp
}

// rulesOf returns an index's ban, pin and boost rules, for requests that do not need the index's in-memory copy.
func (s *service) rulesOf(x index.Index) *rank.Rules {
	return copies.Compile(s.indexes.RulesOf(x.Name()), serve.Now(s.env.Node))
}
