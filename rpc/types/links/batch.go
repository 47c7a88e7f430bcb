package links

import (
	"cmp"
	"context"
	"encoding/json"
	"time"

	"google.golang.org/protobuf/encoding/protojson"

	"github.com/holdfastdb/holdfast/internal/protocol/jsonerror"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/links/domains"
	"github.com/holdfastdb/holdfast/rpc/types/links/shards"
)

const (
	maxBatch = 10_000
	// parallelLinks is the number of links of a batch that are created at a time.
	parallelLinks = 256
)

func (s *service) createBatch(ctx context.Context, q *pb.CreateBatchRequest) (*pb.CreateBatchResponse, error) {
	if err := checkBatchSize(len(q.Links)); err != nil {
		return nil, err
	}
	caller, err := s.callerOf(ctx, q)
	if err != nil {
		return nil, err
	}
	// The results must reach the caller in time. So links are only begun in the first three quarters of the time.
	left := serve.RequestTimeout
	if end, ok := ctx.Deadline(); ok {
		left = time.Until(end) * 9 / 10
	}
	ctx, cancel := context.WithTimeout(ctx, left)
	defer cancel()
	lastStart := time.Now().Add(left * 3 / 4)
	o := originOf(ctx)

	r := &pb.CreateBatchResponse{Results: make([]*pb.CreateResult, len(q.Links))}
	valid := s.checkEach(ctx, q, r, lastStart)
	var terms [][]byte
	for i, one := range q.Links {
		if d := valid[i]; d != nil && one.Reuse && one.Alias == "" {
			if term := links.ReuseTerm(linkOf(one, d)); term != "" {
				terms = append(terms, []byte(term))
			}
		}
	}
	find, err := s.batchFinder(ctx, terms)
	if err != nil {
		return nil, err
	}
	var work errgroup.Group
	work.SetLimit(parallelLinks)
	for i, d := range valid {
		if d == nil || time.Now().After(lastStart) {
			r.Results[i] = cmp.Or(r.Results[i], s.result(nil, errNoTime, o))
			continue
		}

		work.Go(func() error {
			l, err := s.insert(ctx, shards.Begin(s.node, caller.Part(s.node, i)), q.Links[i], d, find)
			r.Results[i] = s.result(l, err, o)
			return nil
		})
	}
	_ = work.Wait() // errors are in the results
	for _, one := range r.Results {
		if caller.Named && one.Error.GetRetryable() { // an earlier attempt may have created the link
			one.Error.Detail += "; repeat the whole batch with the same idempotency key"
		}
	}
	return withCounts(r), nil
}

func checkBatchSize(n int) error {
	if n == 0 || n > maxBatch {
		return serve.Invalidf("the batch has %d links: send 1 to %d", n, maxBatch)
	}
	return nil
}

// checkEach puts the errors of invalid links into r. It returns the domain of each link, or nil if the link is refused.
func (s *service) checkEach(ctx context.Context, q *pb.CreateBatchRequest, r *pb.CreateBatchResponse, until time.Time) []*pb.Domain {
	o := originOf(ctx)
	valid := make([]*pb.Domain, len(q.Links))
	aliases := make(map[[2]string]bool) // by domain and alias
	for i, one := range q.Links {
		var d *pb.Domain
		err := errNoTime
		if time.Now().Before(until) {
			d, err = s.checkCreate(one, o)
			err = cmp.Or(allowImported(access.From(ctx), one), err)
		}

		key := [2]string{d.GetName(), one.Alias}
		if err == nil && one.Alias != "" && aliases[key] { // the first link with an alias gets it
			err = links.ErrTaken(one.Alias)
		}

		if err != nil {
			r.Results[i] = s.result(nil, err, o)
			continue
		}
		aliases[key], valid[i] = true, d
	}

	return valid
}

func withCounts(r *pb.CreateBatchResponse) *pb.CreateBatchResponse {
	for _, one := range r.Results {
		if one.Error == nil {
			r.Succeeded++
		} else {
			r.Failed++
		}
	}
	return r
}

func (s *service) checkBatch(ctx context.Context, q *pb.CreateBatchRequest) (*pb.CreateBatchResponse, error) {
	if err := checkBatchSize(len(q.Links)); err != nil {
		return nil, err
	}

	r := &pb.CreateBatchResponse{Results: make([]*pb.CreateResult, len(q.Links))}
	work, ctx := errgroup.WithContext(ctx)
	work.SetLimit(parallelLinks)

	for i, d := range s.checkEach(ctx, q, r, time.Now().Add(serve.RequestTimeout)) {
		if d != nil {
			work.Go(func() (err error) {
				r.Results[i], err = s.checkFree(ctx, q.Links[i], d)
				return err
			})
		}
	}

	if err := work.Wait(); err != nil {
		return nil, err
	}
	return withCounts(r), nil
}

// checkFree returns the result that a valid request would have, without a short URL.
func (s *service) checkFree(ctx context.Context, q *pb.CreateRequest, d *pb.Domain) (*pb.CreateResult, error) {
	free := &pb.CreateResult{ShortCode: q.Alias}
	if q.Alias == "" {
		return free, nil
	}

	holder, err := shards.Lookup(ctx, s.node, &pb.Address{Domain: domains.Stored(d), Code: q.Alias})
	switch {
	case serve.KindOf(err) == serve.NotFound:
		return free, nil
	case err != nil:
		return nil, err
	case q.Reuse && q.Password == "" && links.Interchangeable(holder.Link, linkOf(q, d)):
		return free, nil
	}

	return s.result(nil, links.ErrTaken(q.Alias), origin{}), nil
}

var errNoTime = serve.Errorf(serve.Unavailable, "the batch ran out of time before this link")

func (s *service) result(l *pb.Link, err error, o origin) *pb.CreateResult {
	if err != nil {
		kind := serve.KindOf(err)
		return &pb.CreateResult{Error: &pb.Problem{Reason: kind.Reason, Detail: err.Error(), Retryable: kind.Retryable}}
	}
	return &pb.CreateResult{ShortCode: l.ShortCode, ShortUrl: s.shortURL(l.Domain, l.ShortCode, o)}
}

// batchJSON decodes each link of a batch by itself, so that one malformed value fails only its link.
type batchJSON struct{}

// Decoder implements serve.JSON.
func (batchJSON) Decoder(request proto.Message) func(body []byte) error {
	q, is := request.(*pb.CreateBatchRequest)
	if !is {
		return nil
	}

	return func(body []byte) error {
		err := protojson.Unmarshal(body, q)
		if err == nil {
			return nil
		}

		var batch map[string][]json.RawMessage
		if json.Unmarshal(body, &batch) != nil || len(batch) != 1 || checkBatchSize(len(batch["links"])) != nil {
			return jsonerror.Explain(err, body, q)
		}

		q.Links = nil
		for _, text := range batch["links"] {
			one := new(pb.CreateRequest)
			if err := protojson.Unmarshal(text, one); err != nil {
				one = &pb.CreateRequest{Unreadable: jsonerror.Explain(err, text, one).Error()}
			}
			q.Links = append(q.Links, one)
		}
		return nil
	}
}

// Rewrite implements serve.JSON.
func (batchJSON) Rewrite(_ proto.Message, usual []byte) ([]byte, error) { return usual, nil }
