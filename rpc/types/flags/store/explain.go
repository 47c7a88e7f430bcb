package store

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxExplained is the maximum page size of ExplainAll. It keeps the cost of a page within the limit on evaluation steps that
// applies to a bulk evaluation.
const maxExplained = 100

// explainer holds the inputs of an explained evaluation: a set, an evaluation context and a time.
type explainer struct {
	set        *eval.Set
	attributes map[string]any
	at         time.Time
}

func (s *Store) newExplainer(ctx context.Context, id ID, attributes string, at *timestamppb.Timestamp) (t explainer, err error) {
	if t.attributes, err = eval.ParseContext([]byte(attributes)); err != nil {
		return t, serve.Invalidf("context: %v", err)
	}

	t.at = s.Now()
	if at != nil {
		if !at.IsValid() {
			return t, serve.Invalidf("at is not a time between the years 1 and 9999")
		}
		t.at = at.AsTime()
	}

	t.set, err = s.Current(ctx, id)
	return t, err
}

func (t explainer) explain(key string) *pb.ExplainResponse {
	r, trace := t.set.Trace(key, t.attributes, t.at)
	return &pb.ExplainResponse{
		Key: key, Variant: r.Variant, Value: r.JSON, Reason: r.Reason, ErrorCode: r.ErrorCode, Revision: t.set.Revision(),
		Steps: trace.Lines, DecidedBy: trace.Cause, Position: uint32(trace.Position),
	}
}

// Explain evaluates a flag and lists the steps that led to the result.
func (s *Store) Explain(ctx context.Context, req *pb.ExplainRequest) (*pb.ExplainResponse, error) {
	id, name, err := parseTarget(req, eval.Flag)
	if err != nil {
		return nil, err
	}

	t, err := s.newExplainer(ctx, id, req.Context, req.At)
	if err != nil {
		return nil, err
	}
	if t.set.Get(name) == nil {
		return nil, notFound(id, name)
	}
	return t.explain(name.Key), nil
}

// ExplainAll evaluates a page of flags.
func (s *Store) ExplainAll(ctx context.Context, req *pb.ExplainAllRequest) (*pb.ExplainAllResponse, error) {
	id, idErr := ParseID(req.Project, req.Env)
	size, after, pageErr := parsePage(req.PageSize, req.PageToken)
	matches, filterErr := filter(&pb.ListRequest{Text: req.Text}, eval.Flag)
	if err := cmp.Or(idErr, pageErr, filterErr); err != nil {
		return nil, err
	}

	t, err := s.newExplainer(ctx, id, req.Context, req.At)
	if err != nil {
		return nil, err
	}

	resp := &pb.ExplainAllResponse{}
	bytes := 0
	for flag := range t.set.All(eval.Flag, after) {
		if !matches(flag) {
			continue
		}
		if err := ctx.Err(); err != nil {
			return nil, err
		}

		if n := len(resp.Results); n == min(size, maxExplained) || bytes > serve.MaxPageBytes {
			resp.NextPageToken = pageToken(resp.Results[n-1].Key)
			break
		}

		result := t.explain(flag.Key)
		result.Steps = nil
		resp.Results = append(resp.Results, result)
		bytes += proto.Size(result)
	}

	return resp, nil
}
