package links

import (
	"cmp"
	"context"
	"encoding/json"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/internal/protocol/jsonerror"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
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
	caller, err := s.callerOf(ctx, req)
	if err != nil {
		return nil, err
	}

	// The results must reach the client before its deadline, so no link is started in the last quarter of the time.
	left := serve.RequestTimeout
	if end, ok := ctx.Deadline(); ok {
		left = time.Until(end) * 9 / 10
	}
	ctx, cancel := context.WithTimeout(ctx, left)
	defer cancel()
	lastStart := time.Now().Add(left * 3 / 4)
	o := originOf(ctx)

	resp := &pb.CreateBatchResponse{Results: make([]*pb.CreateResult, len(req.Links))}
	valid := s.checkEach(ctx, req, resp, lastStart)

	// Look up all candidates for reuse in advance, with a few queries per shard instead of one per link.
	var terms [][]byte
	for i, item := range req.Links {
		if d := valid[i]; d != nil && item.Reuse && item.Alias == "" {
			if term := links.ReuseTerm(linkOf(item, d)); term != "" {
				terms = append(terms, []byte(term))
			}
		}
	}
	find, err := s.batchFinder(ctx, terms)
	if err != nil {
		return nil, err
	}

	// Each link gets its own part of the request's identity, so that a retried batch is deduplicated link by link.
	var work errgroup.Group
	work.SetLimit(parallelLinks)
	for i, d := range valid {
		if d == nil || time.Now().After(lastStart) {
			resp.Results[i] = cmp.Or(resp.Results[i], s.result(nil, errNoTime, o))
			continue
		}

		work.Go(func() error {
			l, err := s.insert(ctx, shards.Begin(s.node, caller.Part(s.node, i)), req.Links[i], d, find)
			resp.Results[i] = s.result(l, err, o)
			return nil
		})
	}
	_ = work.Wait() // errors are in the results

	// An earlier attempt may have created a link that failed here, so only a retry of the whole batch is safe.
	for _, item := range resp.Results {
		if caller.Idempotent && item.Error.GetRetryable() {
			item.Error.Detail += "; repeat the whole batch with the same idempotency key"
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

// checkEach validates the links of a batch and records the errors in resp. It returns the domain of each link, or nil for
// a link that is invalid or that it did not reach before the time until.
func (s *service) checkEach(ctx context.Context, req *pb.CreateBatchRequest, resp *pb.CreateBatchResponse, until time.Time) []*pb.Domain {
	o := originOf(ctx)
	valid := make([]*pb.Domain, len(req.Links))
	aliases := make(map[[2]string]bool) // by domain and alias
	for i, item := range req.Links {
		var d *pb.Domain
		err := errNoTime
		if time.Now().Before(until) {
			d, err = s.checkCreate(item, o)
			err = cmp.Or(allowImported(access.From(ctx), item), err)
		}

		key := [2]string{d.GetName(), item.Alias}
		if err == nil && item.Alias != "" && aliases[key] { // the first link with an alias gets it
			err = links.ErrTaken(item.Alias)
		}

		if err != nil {
			resp.Results[i] = s.result(nil, err, o)
			continue
		}
		aliases[key] = true
		valid[i] = d
	}

	return valid
}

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
	work, ctx := errgroup.WithContext(ctx)
	work.SetLimit(parallelLinks)

	for i, d := range s.checkEach(ctx, req, resp, time.Now().Add(serve.RequestTimeout)) {
		if d != nil {
			work.Go(func() (err error) {
				resp.Results[i], err = s.checkFree(ctx, req.Links[i], d)
				return err
			})
		}
	}

	if err := work.Wait(); err != nil {
		return nil, err
	}
	return withCounts(resp), nil
}

// checkFree checks whether the alias of a valid request is available. It returns the result that creating the link would
// have, without a short URL.
func (s *service) checkFree(ctx context.Context, req *pb.CreateRequest, d *pb.Domain) (*pb.CreateResult, error) {
	free := &pb.CreateResult{ShortCode: req.Alias}
	if req.Alias == "" {
		return free, nil
	}

	holder, err := shards.Lookup(ctx, s.node, &pb.Address{Domain: domains.Stored(d), Code: req.Alias})
	switch {
	case serve.KindOf(err) == serve.NotFound:
		return free, nil
	case err != nil:
		return nil, err
	case req.Reuse && req.Password == "" && links.Interchangeable(holder.Link, linkOf(req, d)):
		return free, nil
	}

	return s.result(nil, links.ErrTaken(req.Alias), origin{}), nil
}

var errNoTime = serve.Errorf(serve.Unavailable, "the batch ran out of time before this link")

// result converts a stored link, or the error that prevented its creation, into one result of a batch.
func (s *service) result(l *pb.Link, err error, o origin) *pb.CreateResult {
	if err != nil {
		kind := serve.KindOf(err)
		return &pb.CreateResult{Error: &pb.Problem{Reason: kind.Reason, Detail: err.Error(), Retryable: kind.Retryable}}
	}
	return &pb.CreateResult{ShortCode: l.ShortCode, ShortUrl: s.shortURL(l.Domain, l.ShortCode, o)}
}

// batchJSON falls back to decoding each link of a batch separately, so that a malformed value fails only its own link.
type batchJSON struct{}

// Decoder implements serve.JSON.
func (batchJSON) Decoder(request proto.Message) func(body []byte) error {
	req, is := request.(*pb.CreateBatchRequest)
	if !is {
		return nil
	}

	return func(body []byte) error {
		err := protojson.Unmarshal(body, req)
		if err == nil {
			return nil
		}

		var batch map[string][]json.RawMessage
		if json.Unmarshal(body, &batch) != nil || len(batch) != 1 || checkBatchSize(len(batch["links"])) != nil {
			return jsonerror.Explain(err, body, req)
		}

		req.Links = nil
		for _, text := range batch["links"] {
			one := new(pb.CreateRequest)
			if err := protojson.Unmarshal(text, one); err != nil {
				one = &pb.CreateRequest{Unreadable: jsonerror.Explain(err, text, one).Error()}
			}
			req.Links = append(req.Links, one)
		}
		return nil
	}
}

// Rewrite implements serve.JSON.
func (batchJSON) Rewrite(_ proto.Message, usual []byte) ([]byte, error) { return usual, nil }
