package links

import (
	"cmp"
	"context"
	"iter"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// The requests and responses of bulk operations and searches. links.proto describes their fields.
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

// CreateBatch creates up to 10,000 links, with a total size of at most 4 MiB. Each link succeeds or fails independently,
// so check the results. After an ErrOutcomeUnknown, some links may exist; those with an alias or Reuse are safe to retry.
func (l *Links) CreateBatch(ctx context.Context, req *CreateBatchRequest) (*CreateBatchResponse, error) {
	return l.api().CreateBatch(ctx, req)
}

// CheckBatch returns the errors that CreateBatch would return, and creates nothing.
func (l *Links) CheckBatch(ctx context.Context, req *CreateBatchRequest) (*CreateBatchResponse, error) {
	return l.api().CheckBatch(ctx, req)
}

// Summarize summarizes the links that match req: it returns the most visited ones, and click totals by tag and domain. req may be
// nil. req.PageSize is the number of most visited links to return: at most 100, by default 10. The server reads every
// matching link.
func (l *Links) Summarize(ctx context.Context, req *SearchRequest) (*Summary, error) {
	all := new(Summary)
	for token := req.GetPageToken(); ; {
		page, err := l.api().Summarize(ctx, withPageToken(req, token))
		if err != nil {
			return nil, err
		}

		all.Add(page, int(cmp.Or(req.GetPageSize(), pb.DefaultMostVisited)))
		if token = page.NextPageToken; token == "" {
			return all, nil
		}
	}
}

// SearchPage returns one page of the links that Search yields.
func (l *Links) SearchPage(ctx context.Context, req *SearchRequest) (*SearchResponse, error) {
	return l.api().Search(ctx, req)
}

// Search iterates over all links that match req, newest first, and stops after the first error. req may be nil.
func (l *Links) Search(ctx context.Context, req *SearchRequest) iter.Seq2[*Link, error] {
	return conn.Pages(req.GetPageToken(), func(token string) ([]*Link, string, error) {
		resp, err := l.SearchPage(ctx, withPageToken(req, token))
		return resp.GetLinks(), resp.GetNextPageToken(), err
	})
}

// Export iterates over the links that match req, newest first, and yields for each a request that recreates it. The requests
// contain password hashes.
func (l *Links) Export(ctx context.Context, req *SearchRequest) iter.Seq2[*CreateRequest, error] {
	return conn.Pages(req.GetPageToken(), func(token string) ([]*CreateRequest, string, error) {
		resp, err := l.api().Export(ctx, withPageToken(req, token))
		return resp.GetLinks(), resp.GetNextPageToken(), err
	})
}

// EraseUser deletes all links of a user and their statistics, and returns their number. Call it again after an error.
func (l *Links) EraseUser(ctx context.Context, userID string) (deleted int, err error) {
	for {
		resp, err := l.api().EraseUser(ctx, &pb.EraseUserRequest{UserId: userID})
		deleted += int(resp.GetDeleted())
		if err != nil || !resp.More {
			return deleted, err
		}
	}
}

// withPageToken returns a copy of req, which may be nil, with the given page token.
func withPageToken(req *SearchRequest, token string) *SearchRequest {
	req = proto.CloneOf(cmp.Or(req, new(SearchRequest)))
	req.PageToken = token
	return req
}
