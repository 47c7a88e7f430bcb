package flagd

import (
	"context"
	"encoding/json"
	"fmt"
	"math"
	"strconv"

	evaluationpb "buf.build/gen/go/open-feature/flagd/protocolbuffers/go/flagd/evaluation/v2"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// maxRequestBytes is the maximum size of a request. OFREP has the same limit.
const maxRequestBytes = 64 << 10

type resolveRequest interface {
	proto.Message
	GetFlagKey() string
	GetContext() *structpb.Struct
}

// resolution has the fields common to all responses. If value and variant are nil, the client uses its own default.
type resolution[T any] struct {
	value    *T
	variant  *string
	reason   string
	metadata *structpb.Struct
}

// resolve evaluates a flag whose value must be a T. Errors have the status codes that flagd uses.
func resolve[T any](ctx context.Context, s *service, req resolveRequest, typeName string) (res resolution[T], err error) {
	id, err := s.selectSet(ctx, selectorOf(ctx))
	if err != nil {
		return res, err
	}

	if size := proto.Size(req); size > maxRequestBytes {
		return res, serve.Invalidf("the request has %d bytes, the maximum is %d", size, maxRequestBytes)
	}

	set, _ := s.sets.Set(id)
	result := set.Evaluate(req.GetFlagKey(), req.GetContext().AsMap(), s.sets.Now())
	if result.ErrorCode != eval.CodeFlagNotFound {
		s.countUsage(id, req.GetFlagKey(), result.Variant)
	}

	switch result.ErrorCode {
	case "":
	case eval.CodeFlagNotFound:
		return res, serve.Errorf(serve.NotFound, "no flag %.200q in %s; the selector chooses the flag set", req.GetFlagKey(), id)
	case eval.CodeParseError:
		return res, status.Error(codes.DataLoss, result.ErrorDetails)
	default:
		return res, status.Error(codes.Unknown, result.ErrorDetails)
	}

	res.reason = result.Reason
	if res.metadata, err = structpb.NewStruct(result.Metadata); err != nil {
		return res, fmt.Errorf("encode the metadata of the flag: %w", err)
	}
	if result.JSON == "" {
		return res, nil
	}

	res.value = new(T)
	res.variant = &result.Variant
	if json.Unmarshal([]byte(result.JSON), res.value) != nil {
		return res, serve.Invalidf("the value of flag %q is not %s", req.GetFlagKey(), typeName)
	}
	return res, nil
}

// integer is an int64 that also decodes from JSON numbers such as 1.0 or 1e3.
type integer int64

func (i *integer) UnmarshalJSON(text []byte) error {
	n, err := strconv.ParseInt(string(text), 10, 64)
	if err != nil {
		f, floatErr := strconv.ParseFloat(string(text), 64)
		if floatErr != nil || f != math.Trunc(f) || math.Abs(f) >= 1<<63 {
			return err
		}
		n = int64(f)
	}

	*i = integer(n)
	return nil
}

func (s *service) resolveBoolean(ctx context.Context, req *evaluationpb.ResolveBooleanRequest) (*evaluationpb.ResolveBooleanResponse, error) {
	r, err := resolve[bool](ctx, s, req, "a boolean")
	return &evaluationpb.ResolveBooleanResponse{Value: r.value, Variant: r.variant, Reason: r.reason, Metadata: r.metadata}, err
}

func (s *service) resolveString(ctx context.Context, req *evaluationpb.ResolveStringRequest) (*evaluationpb.ResolveStringResponse, error) {
	r, err := resolve[string](ctx, s, req, "a string")
	return &evaluationpb.ResolveStringResponse{Value: r.value, Variant: r.variant, Reason: r.reason, Metadata: r.metadata}, err
}

func (s *service) resolveInt(ctx context.Context, req *evaluationpb.ResolveIntRequest) (*evaluationpb.ResolveIntResponse, error) {
	r, err := resolve[integer](ctx, s, req, "an integer")
	return &evaluationpb.ResolveIntResponse{Value: (*int64)(r.value), Variant: r.variant, Reason: r.reason, Metadata: r.metadata}, err
}

func (s *service) resolveFloat(ctx context.Context, req *evaluationpb.ResolveFloatRequest) (*evaluationpb.ResolveFloatResponse, error) {
	r, err := resolve[float64](ctx, s, req, "a number")
	return &evaluationpb.ResolveFloatResponse{Value: r.value, Variant: r.variant, Reason: r.reason, Metadata: r.metadata}, err
}

func (s *service) resolveObject(ctx context.Context, req *evaluationpb.ResolveObjectRequest) (*evaluationpb.ResolveObjectResponse, error) {
	r, err := resolve[structpb.Struct](ctx, s, req, "an object")
	return &evaluationpb.ResolveObjectResponse{Value: r.value, Variant: r.variant, Reason: r.reason, Metadata: r.metadata}, err
}
