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

func queryOf(q *pb.SuggestQuery) (*rank.Query, error) {
	const usualLimit, maxAlternatives = 10, 8
	var c check.Fields
	r := &rank.Query{Limit: int(cmp.Or(q.Limit, usualLimit)), BySound: q.Input == pb.Voice, Explains: q.Explain, EndsWord: strings.TrimRightFunc(q.Q, unicode.IsSpace) != q.Q}
	c.Between("limit", float64(r.Limit), 1, rank.MaxLimit)
	c.AtMost("alt", len(q.Alt), maxAlternatives, "entries")

	if q.Input != "" && q.Input != pb.Text && q.Input != pb.Voice {
		c.Failf("input %.64q: use text or voice", q.Input)
	}

	for i := 0; i <= len(q.Alt) && c.Err == nil; i++ {
		what := "q"
		text := q.Q
		if i > 0 {
			what = "alt"
			text = q.Alt[i-1]
		}

		form, err := index.FormOf(what, text)
		if c.Add(err); form != "" && !slices.Contains(r.Forms, form) {
			r.Forms = append(r.Forms, form)
		}
	}

	return r, c.Err
}

// readable returns an index that the caller may read, or that is public if that is enough. Others do not learn whether it exists.
func (s *service) readable(ctx context.Context, name string, mayBePublic bool) (index.Index, error) {
	own := tenant.From(ctx, serve.Read, Area)
	if own.Has(name) {
		return s.indexes.Find(ctx, name)
	}

	// A stranger must not make the node ask the catalog's leader.
	if x, exists := s.indexes.Known(name); exists && x.Index.Public && mayBePublic {
		return x, nil
	}
	return index.Index{}, own.Allow(name)
}

func (s *service) complete(ctx context.Context, q *pb.SuggestQuery) (*pb.Suggestions, error) {
	isForAnyone := q.User == "" && !q.Explain
	x, err := s.readable(ctx, q.Index, isForAnyone)
	if err != nil {
		return nil, err
	}

	user, userErr := userFor(ctx, q.User)
	r, err := queryOf(q)
	if err := cmp.Or(userErr, err); err != nil {
		return nil, err
	}
	if holderOf(ctx) != "" && (q.Explain || !tenant.From(ctx, serve.Read, Area).Has(q.Index)) {
		return nil, serve.Errorf(serve.PermissionDenied, "a ticket is for one index, and cannot ask for explanations")
	}

	c, err := s.copies.Get(ctx, x)

	// The copy is only as current as the settings that the node has by now.
	current, settingsErr := s.readable(ctx, q.Index, isForAnyone)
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
	return s.answer(ctx, current, c, r, user), nil
}

func (s *service) answer(ctx context.Context, x index.Index, c *copies.Copy, r *rank.Query, user string) *pb.Suggestions {
	profile := x.Index.Profiles[x.ProfileOf(user)]
	r.View, r.Trends, r.Rules, r.Trending, r.Personal = c.View, c.Trends, c.Rules, profile.GetTrending(), profile.GetPersonal()
	if user != "" && r.Personal > 0 {
		r.User = s.userOf(ctx, x, user)
	}

	answer := &pb.Suggestions{Profile: profile.Name, AgeMs: uint32(time.Since(c.ConfirmedAt).Milliseconds())}
	outcome := outcomeFound

	switch answer.Suggestions, answer.Partial = rank.Suggest(r); {
	case answer.Partial:
		outcome = outcomePartial
	case len(answer.Suggestions) == 0:
		outcome = outcomeEmpty
	}

	s.byOutcome[outcome].Inc()
	return answer
}

// rulesOf is for requests that need no copy of the index.
func (s *service) rulesOf(x index.Index) *rank.Rules {
	return copies.Compile(s.indexes.RulesOf(x.Name()), time.Now())
}
