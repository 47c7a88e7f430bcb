package receive

import (
	"bytes"
	"context"
	"errors"
	"mime"
	"net/http"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	collector "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/internal/protocol/codec"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
)

const typeProtobuf, typeJSON = "application/x-protobuf", "application/json"

// OTLP serves OTLPRoute.
func (c *Receiver) OTLP(w http.ResponseWriter, r *http.Request) error {
	kind, _, _ := mime.ParseMediaType(r.Header.Get("Content-Type")) // an invalid Content-Type is rejected below
	if kind != typeProtobuf && kind != typeJSON {
		return withStatus(unsupported("Content-Type %.64q: use %s or %s", kind, typeProtobuf, typeJSON))
	}

	result, err := c.receive(r, r.Header.Get("Content-Encoding"), otlpDecoder(r.Context(), kind))
	if err != nil && kind == typeProtobuf {
		return writeStatus(w, withStatus(err))
	}
	if err != nil {
		return withStatus(err)
	}

	response := &collector.ExportMetricsServiceResponse{}
	marshal := proto.Marshal
	if result.Rejection != "" {
		response.PartialSuccess = &collector.ExportMetricsPartialSuccess{RejectedDataPoints: result.Rejected, ErrorMessage: result.Rejection}
	}
	if kind == typeJSON {
		marshal = protojson.Marshal
	}

	body, err := marshal(response)
	if err != nil {
		return err
	}

	w.Header().Set("Content-Type", kind)
	_, _ = w.Write(body) // an error means that the client has disconnected
	return nil
}

// writeStatus writes an error in the protobuf format that OTLP exporters expect. If err has no HTTP status or cannot be encoded,
// writeStatus returns it, and the server writes its default error response.
func writeStatus(w http.ResponseWriter, err error) error {
	statusErr, ok := errors.AsType[*runtime.HTTPStatusError](err)
	if !ok {
		return err
	}

	body, err := proto.Marshal(status.Convert(statusErr.Err).Proto())
	if err != nil {
		return statusErr
	}
	if statusErr.HTTPStatus == http.StatusServiceUnavailable {
		w.Header().Set("Retry-After", "1")
	}

	w.Header().Set("Content-Type", typeProtobuf)
	w.WriteHeader(statusErr.HTTPStatus)
	_, _ = w.Write(body) // an error means that the client has disconnected
	return nil
}

func otlpDecoder(ctx context.Context, kind string) decoder {
	return func(body []byte, b *ingest.Batch) error {
		req, err := decodeOTLP(ctx, kind, body)
		for _, resource := range req.GetResourceMetrics() {
			translate(resource, b)
		}
		return err
	}
}

func decodeOTLP(ctx context.Context, kind string, body []byte) (*collector.ExportMetricsServiceRequest, error) {
	const maxDepth, objectCost, valueCost = 32, 200, 16
	req := &collector.ExportMetricsServiceRequest{}
	unmarshal := proto.UnmarshalOptions{DiscardUnknown: true, RecursionLimit: maxDepth}.Unmarshal
	var size int

	if kind == typeJSON {
		// OTLP encodes exemplar IDs as hex, while protojson expects base64. That is harmless: hex also parses as base64, and the IDs
		// are unused.
		unmarshal = protojson.UnmarshalOptions{DiscardUnknown: true, RecursionLimit: maxDepth}.Unmarshal
		size = len(body) + objectCost*bytes.Count(body, []byte("{")) + valueCost*bytes.Count(body, []byte(","))
	} else {
		counted, err := codec.EstimateMemory(body, req)
		if size = int(counted); err != nil {
			return nil, malformed("the body is not a request of OTLP for metrics: %.200v", err)
		}
	}

	if err := reserve(ctx, size); err != nil {
		return nil, err
	}

	err := unmarshal(body, req)
	if err != nil && kind == typeProtobuf && repairUTF8Fields(body, req.ProtoReflect().Descriptor(), maxDepth) {
		err = unmarshal(body, req)
	}
	if err != nil && kind == typeJSON {
		err = unmarshal(serve.SanitizeJSON(body), req)
	}
	if err != nil {
		return nil, malformed("the body is not a request of OTLP for metrics: %.200v", err)
	}
	return req, nil
}
