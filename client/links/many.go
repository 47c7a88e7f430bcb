package links

import (
	"cmp"
	"context"
	"iter"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses for many links. links.proto describes their fields.
type (
	CreateBatchRequest  = pb.CreateBatchRequest
	CreateBatchResponse = pb.CreateBatchResponse
	CreateResult        = pb.CreateResult
	Problem             = pb.Problem
	SearchRequest       = pb.SearchRequest
	SearchResponse      = pb.SearchResponse
	Summary             = pb.Summary
	Sum                 = pb.Sum
	VisitedLink         = pb.VisitedLink
)

// CreateBatch creates up to 10,000 links of at most 4 MiB together. Each succeeds or fails by itself, so check the
// results. After an ErrOutcomeUnknown, some links may exist; those with an alias or Reuse are safe to send again.
func (l *Links) CreateBatch(ctx context.Context, q *CreateBatchRequest) (*CreateBatchResponse, error) {
	return conn.Call(ctx, l.c, conn.NotIdempotent, l.api().CreateBatch, q)
}

// CheckBatch returns the errors that CreateBatch would return, and creates nothing.
func (l *Links) CheckBatch(ctx context.Context, q *CreateBatchRequest) (*CreateBatchResponse, error) {
	return conn.Call(ctx, l.c, conn.ReadOnly, l.api().CheckBatch, q)
}

// Summarize returns the most visited of the links that Search yields, and their clicks by tag and domain. q may be nil.
// q.PageSize is the number of the most visited links: at most 100, by default 10. The nodes read every link that matches.
func (l *Links) Summarize(ctx context.Context, q *SearchRequest) (*Summary, error) {
	all := new(Summary)
	for token := q.GetPageToken(); ; {
		page, err := conn.Call(ctx, l.c, conn.ReadOnly, l.api().Summarize, atPage(q, token))
		if err != nil {
			return nil, err
		}

		all.Add(page, int(cmp.Or(q.GetPageSize(), pb.DefaultMostVisited)))
		if token = page.NextPageToken; token == "" {
			return all, nil
		}
	}
}

// SearchPage returns one page of the links that Search yields.
func (l *Links) SearchPage(ctx context.Context, q *SearchRequest) (*SearchResponse, error) {
	return conn.Call(ctx, l.c, conn.ReadOnly, l.api().Search, q)
}

// Search yields all links that meet the conditions of q, newest first. q may be nil. It ends after the first error.
func (l *Links) Search(ctx context.Context, q *SearchRequest) iter.Seq2[*Link, error] {
	return conn.Pages(q.GetPageToken(), func(token string) ([]*Link, string, error) {
		r, err := l.SearchPage(ctx, atPage(q, token))
		return r.GetLinks(), r.GetNextPageToken(), err
	})
}

// Export is like Search, but yields requests that create the same links again. They contain the hashes of passwords.
func (l *Links) Export(ctx context.Context, q *SearchRequest) iter.Seq2[*CreateRequest, error] {
	return conn.Pages(q.GetPageToken(), func(token string) ([]*CreateRequest, string, error) {
		r, err := conn.Call(ctx, l.c, conn.ReadOnly, l.api().Export, atPage(q, token))
		return r.GetLinks(), r.GetNextPageToken(), err
	})
}

// EraseUser deletes all links of a user and their statistics. The count can be too low if a response was lost. After an
// error, call it again.
func (l *Links) EraseUser(ctx context.Context, userID string) (deleted int, err error) {
	for {
		r, err := conn.Call(ctx, l.c, conn.Idempotent, l.api().EraseUser, &pb.EraseUserRequest{UserId: userID})
		deleted += int(r.GetDeleted())
		if err != nil || !r.More {
			return deleted, err
		}
	}
}

func atPage(q *SearchRequest, token string) *SearchRequest {
	q = proto.CloneOf(cmp.Or(q, new(SearchRequest)))
	q.PageToken = token
	return q
}
