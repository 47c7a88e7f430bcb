package links

import (
	"cmp"
	"context"
	"time"

	"golang.org/x/sync/errgroup"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

const (
	maxBatch = 10_000
	// parallelLinks is the number of links of a batch that are created concurrently.
	parallelLinks = 256
)

// createBatch creates each link independently, and reports failures in the per-link results.
func (s *service) createBatch(ctx context.Context, req *pb.CreateBatchRequest) (*pb.CreateBatchResponse, error) {
	if err := checkBatchSize(len(req.Links)); err != nil {
		return nil, err
	}
	caller := serve.CallerOf(ctx, s.node)

	// The results must reach the client before its deadline, so no link is started in the last quarter of the time.
	timeout := serve.RequestTimeout
	if end, ok := ctx.Deadline(); ok {
		timeout = time.Until(end) * 9 / 10
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	lastStart := time.Now().Add(timeout * 3 / 4)
	o := originOf(ctx)

	resp := &pb.CreateBatchResponse{Results: make([]*pb.CreateResult, len(req.Links))}
	linkDomains := s.checkEach(ctx, req, resp, lastStart)

	// Look up all candidates for reuse in advance, with a few queries per shard instead of one per link.
	var terms [][]byte
	for i, item := range req.Links {
		if d := linkDomains[i]; d != nil && item.Reuse && item.Alias == "" {
			if term := links.ReuseTerm(linkOf(item, d)); term != "" {
				terms = append(terms, []byte(term))
			}
		}
	}
	find, err := s.batchFinder(ctx, terms)
	if err != nil {
		return nil, err
	}

	// Each link gets its own deduplication identity, derived from that of the request, so that a retried batch is deduplicated link by
	// link.
	var group errgroup.Group
	group.SetLimit(parallelLinks)
	for i, d := range linkDomains {
		if d == nil || time.Now().After(lastStart) {
			resp.Results[i] = cmp.Or(resp.Results[i], s.result(nil, errBatchTimeout, o))
			continue
		}

		group.Go(func() error {
			l, err := s.insert(ctx, shards.Begin(s.node, caller.ForItem(s.node, i)), req.Links[i], d, find)
			resp.Results[i] = s.result(l, err, o)
			return nil
		})
	}
	_ = group.Wait() // errors are in the results

	// An earlier attempt may have created a link that failed here, so only a retry of the whole batch is safe. That retry must run again,
	// even if this attempt has sent no command.
	for _, item := range resp.Results {
		if caller.Idempotent && item.Error.GetRetryable() {
			item.Error.Detail += "; repeat the whole batch with the same idempotency key"
			serve.MarkDeduplicated(ctx)
		}
	}
	return withCounts(resp), nil
}

func checkBatchSize(n int) error {
	if n == 0 || n > maxBatch {
		return serve.Invalidf("the batch has %d links: send 1 to %d", n, maxBatch)
	}
	return nil
}

// checkEach validates the links of a batch and records the errors in resp. It returns the domain of each link. The domain is
// nil if the link is invalid or was not checked before the deadline.
func (s *service) checkEach(ctx context.Context, req *pb.CreateBatchRequest, resp *pb.CreateBatchResponse, deadline time.Time) []*pb.Domain {
	o := originOf(ctx)
	linkDomains := make([]*pb.Domain, len(req.Links))
	aliases := make(map[[2]string]bool) // by domain and alias
	for i, item := range req.Links {
		var d *pb.Domain
		err := errBatchTimeout
		if time.Now().Before(deadline) {
			d, err = s.checkCreate(item, o)
			err = cmp.Or(check.Readable(req.Unreadable, i), allowImported(access.From(ctx), item), err)
		}

		key := [2]string{d.GetName(), item.Alias}
		if err == nil && item.Alias != "" && aliases[key] { // of several links with the same alias, the first wins
			err = links.ErrTaken(item.Alias)
		}

		if err != nil {
			resp.Results[i] = s.result(nil, err, o)
			continue
		}
		aliases[key] = true
		linkDomains[i] = d
	}

	return linkDomains
}

// withCounts fills in resp.Succeeded and resp.Failed, and returns resp.
func withCounts(resp *pb.CreateBatchResponse) *pb.CreateBatchResponse {
	for _, item := range resp.Results {
		if item.Error == nil {
			resp.Succeeded++
		} else {
			resp.Failed++
		}
	}
	return resp
}

// checkBatch is the dry run of createBatch.
func (s *service) checkBatch(ctx context.Context, req *pb.CreateBatchRequest) (*pb.CreateBatchResponse, error) {
	if err := checkBatchSize(len(req.Links)); err != nil {
		return nil, err
	}

	resp := &pb.CreateBatchResponse{Results: make([]*pb.CreateResult, len(req.Links))}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelLinks)

	for i, d := range s.checkEach(ctx, req, resp, time.Now().Add(serve.RequestTimeout)) {
		if d != nil {
			group.Go(func() (err error) {
				resp.Results[i], err = s.checkAliasFree(ctx, req.Links[i], d)
				return err
			})
		}
	}

	if err := group.Wait(); err != nil {
		return nil, err
	}
	return withCounts(resp), nil
}

// checkAliasFree checks whether the alias of a valid request is available. It returns the result that creating the link
// would have, except that the short URL is not set.
func (s *service) checkAliasFree(ctx context.Context, req *pb.CreateRequest, d *pb.Domain) (*pb.CreateResult, error) {
	success := &pb.CreateResult{ShortCode: req.Alias}
	if req.Alias == "" {
		return success, nil
	}

	existing, err := shards.Lookup(ctx, s.node, &pb.Address{Domain: domains.StoredName(d), Code: req.Alias})
	switch {
	case serve.KindOf(err) == serve.NotFound:
		return success, nil
	case err != nil:
		return nil, err
	case req.Reuse && req.Password == "" && links.Interchangeable(existing.Link, linkOf(req, d)):
		return success, nil
	}

	return s.result(nil, links.ErrTaken(req.Alias), origin{}), nil
}

var errBatchTimeout = serve.Errorf(serve.Unavailable, "the batch ran out of time before this link")

// result converts a stored link, or the error that prevented its creation, into one result of a batch.
func (s *service) result(l *pb.Link, err error, o origin) *pb.CreateResult {
	if err != nil {
		kind := serve.KindOf(err)
		return &pb.CreateResult{Error: &pb.Problem{Reason: kind.Reason, Detail: err.Error(), Retryable: kind.Retryable}}
	}
	return &pb.CreateResult{ShortCode: l.ShortCode, ShortUrl: s.shortURL(l.Domain, l.ShortCode, o)}
}
