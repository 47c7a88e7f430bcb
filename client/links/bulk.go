package links

import (
	"cmp"
	"context"
	"fmt"
	"iter"
	"time"

	"google.golang.org/protobuf/proto"

	linkspb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/internal/conn"
)

// BatchItem holds the arguments of [Service.Create] for one link of a batch.
type BatchItem struct {
	// URL is the target.
	URL string
	// Options may be nil.
	Options *CreateOptions
}

// BatchOptions are the options of [Service.CreateBatch] and [Service.Import].
type BatchOptions struct {
	// DryRun only reports the errors that the links would have, and creates nothing.
	DryRun bool
}

// BatchResult is the outcome for one link of a batch.
type BatchResult struct {
	ShortCode string
	ShortURL  string
	// Err is nil if the link was created or reused. Otherwise it is an error as from [Service.Create], such as a client.ErrConflict.
	Err error
}

// CreateBatch creates 1 to 10,000 links, with a total size of at most 4 MiB, and returns their results in the same order. Each link
// succeeds or fails independently, so check every result. After a client.ErrOutcomeUnknown, some links may exist; those with an
// alias or Reuse are safe to retry.
func (s *Service) CreateBatch(ctx context.Context, items []BatchItem, opts *BatchOptions) ([]BatchResult, error) {
	reqs := make([]*linkspb.CreateRequest, len(items))
	for i, item := range items {
		req, err := item.Options.request(item.URL)
		if err != nil {
			return nil, fmt.Errorf("item %d: %w", i, err)
		}
		reqs[i] = req
	}

	resp, err := s.Import(ctx, reqs, opts)
	if err != nil {
		return nil, err
	}

	results := make([]BatchResult, len(resp.Results))
	for i, r := range resp.Results {
		results[i] = BatchResult{ShortCode: r.ShortCode, ShortURL: r.ShortUrl, Err: problemError(r.Error)}
	}
	return results, nil
}

// problemError converts the error of one link of a batch. It returns nil if p is nil.
func problemError(p *linkspb.Problem) error {
	if p == nil {
		return nil
	}
	return conn.FromReason(p.Reason, p.Detail)
}

// Import is like [Service.CreateBatch], but takes the [linkspb.CreateRequest] messages that [Service.Export] yields. They can carry
// over a link's creation time, clicks and password hash. The results are in a [linkspb.CreateBatchResponse].
func (s *Service) Import(ctx context.Context, links []*linkspb.CreateRequest, opts *BatchOptions) (*linkspb.CreateBatchResponse, error) {
	req := &linkspb.CreateBatchRequest{Links: links}
	if orZero(opts).DryRun {
		return s.api().CheckBatch(ctx, req)
	}
	return s.api().CreateBatch(ctx, req)
}

// ListOptions are the conditions of [Service.List]. A link must meet all of them.
type ListOptions struct {
	// UserID selects the links of one owner.
	UserID string
	// Tags selects the links that have all of these tags.
	Tags []string
	// Domain selects the links of one domain. By default, the links of all domains are listed.
	Domain string
	// Text is a case-insensitive substring of the short code, a target, the title or a tag; or a short URL, or its domain. It has at
	// most 128 bytes, unless it is a URL.
	Text string
	// CreatedAfter selects the links that were created at or after this time.
	CreatedAfter time.Time
	// CreatedBefore selects the links that were created before this time.
	CreatedBefore time.Time
	// PageSize is the number of links to fetch with each request, 1 to 1,000. The default is 100.
	PageSize int
}

// List iterates over the links that match opts, newest first.
func (s *Service) List(ctx context.Context, opts *ListOptions) iter.Seq2[*Link, error] {
	o := orZero(opts)
	all := conn.Pages("", func(token string) ([]*linkspb.Link, string, error) {
		if err := checkUint32("PageSize", o.PageSize); err != nil {
			return nil, "", err
		}

		resp, err := s.api().Search(ctx, &linkspb.SearchRequest{
			UserId:        o.UserID,
			Tag:           o.Tags,
			Domain:        o.Domain,
			Text:          o.Text,
			CreatedAfter:  conn.Timestamp(o.CreatedAfter),
			CreatedBefore: conn.Timestamp(o.CreatedBefore),
			PageSize:      uint32(o.PageSize),
			PageToken:     token,
		})
		return resp.GetLinks(), resp.GetNextPageToken(), err
	})
	return conn.Convert(all, linkFromProto)
}

// GetSummary returns a [linkspb.Summary] of the links that match a [linkspb.SearchRequest]: the most visited ones, and click totals
// by tag and domain. req may be nil. req.PageSize is the number of most visited links to return: at most 100, by default 10. The
// server reads every matching link.
func (s *Service) GetSummary(ctx context.Context, req *linkspb.SearchRequest) (*linkspb.Summary, error) {
	all := new(linkspb.Summary)
	for token := req.GetPageToken(); ; {
		page, err := s.api().Summarize(ctx, withPageToken(req, token))
		if err != nil {
			return nil, err
		}

		all.Add(page, int(cmp.Or(req.GetPageSize(), linkspb.DefaultMostVisited)))
		if token = page.NextPageToken; token == "" {
			return all, nil
		}
	}
}

// Export iterates over the links that match a [linkspb.SearchRequest], newest first. req may be nil. For each link, it yields the
// [linkspb.CreateRequest] with which [Service.Import] recreates it. The requests contain password hashes.
func (s *Service) Export(ctx context.Context, req *linkspb.SearchRequest) iter.Seq2[*linkspb.CreateRequest, error] {
	return conn.Pages(req.GetPageToken(), func(token string) ([]*linkspb.CreateRequest, string, error) {
		resp, err := s.api().Export(ctx, withPageToken(req, token))
		return resp.GetLinks(), resp.GetNextPageToken(), err
	})
}

// EraseUser deletes all links of a user and their statistics, and returns their number. Call it again after an error.
func (s *Service) EraseUser(ctx context.Context, userID string) (deleted int, err error) {
	for {
		resp, err := s.api().EraseUser(ctx, &linkspb.EraseUserRequest{UserId: userID})
		if err != nil {
			return deleted, err
		}

		deleted += int(resp.Deleted)
		if !resp.More {
			return deleted, nil
		}
	}
}

// withPageToken returns a copy of req, which may be nil, with the given page token.
func withPageToken(req *linkspb.SearchRequest, token string) *linkspb.SearchRequest {
	req = proto.CloneOf(cmp.Or(req, new(linkspb.SearchRequest)))
	req.PageToken = token
	return req
}
