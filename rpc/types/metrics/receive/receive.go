// Package receive accepts samples over HTTP: Prometheus remote write, the Prometheus text format and OTLP.
//
// Clients drop their samples after a 4xx response and retry forever after a 5xx. So invalid input must always get a 4xx, and every
// other failure must get a 5xx.
package receive

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"

	"github.com/grpc-ecosystem/grpc-gateway/v2/runtime"
	"github.com/klauspost/compress/gzip"
	"github.com/klauspost/compress/snappy"
	"github.com/zeebo/xxh3"
	"google.golang.org/protobuf/types/known/wrapperspb"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/ingest"
)

// The http.ServeMux patterns of the ingest endpoints.
const (
	WriteRoute = "POST /api/v1/write"
	OTLPRoute  = "POST /api/v1/otlp/v1/metrics"
	TextRoute  = "POST /api/v1/import/prometheus"
)

// maxBodyBytes limits the size of a request body, both before and after decompression.
const maxBodyBytes = 32 << 20

// Receiver decodes write requests and passes their samples to an ingest.Writer. It is safe for concurrent use.
type Receiver struct {
	node      serve.Node
	table     *serve.Table
	databases *database.Set
	writer    *ingest.Writer
}

// New returns a Receiver.
func New(env serve.Env, databases *database.Set, w *ingest.Writer) *Receiver {
	return &Receiver{env.Node, env.Table, databases, w}
}

// badInput is a permanent error: retrying the request cannot succeed.
type badInput struct {
	status int
	text   string
}

func (e badInput) Error() string { return e.text }

func malformed(format string, args ...any) error {
	return badInput{http.StatusBadRequest, fmt.Sprintf(format, args...)}
}

func unsupported(format string, args ...any) error {
	return badInput{http.StatusUnsupportedMediaType, fmt.Sprintf(format, args...)}
}

// withStatus attaches the HTTP status that tells senders whether to retry. It returns nil for nil.
func withStatus(err error) error {
	bad, isBad := errors.AsType[badInput](err)
	status := bad.status
	kind := serve.Invalid

	switch {
	case err == nil, serve.IsDenial(err):
		return err
	case errors.Is(err, ingest.ErrTooLarge), errors.Is(err, budget.ErrTooLarge):
		status = http.StatusRequestEntityTooLarge
		err = ingest.ErrTooLarge
	case serve.KindOf(err) == serve.Invalid:
		status = http.StatusBadRequest
	case serve.CodeOf(err) == fsm.Conflict: // the idempotency key was used for another request
		return err
	case serve.KindOf(err) == serve.DiskFull:
		status = http.StatusServiceUnavailable
		kind = serve.DiskFull
	case errors.As(err, new(quota.ExceededError)): // after 429, Prometheus would drop the samples
		status = http.StatusServiceUnavailable
		kind = serve.Exhausted
	case !isBad:
		status, kind, err = http.StatusServiceUnavailable, serve.Unavailable, fmt.Errorf("send the samples again, which stores none twice: %w", err)
	}

	return &runtime.HTTPStatusError{HTTPStatus: status, Err: serve.StatusOf(serve.Errorf(kind, "%v", err))}
}

// reserve charges size bytes to the request's memory budget.
func reserve(ctx context.Context, size int) error {
	err := budget.FromContext(ctx).Reserve(ctx, int64(size))
	if serve.KindOf(err) == serve.Invalid { // the request can never fit
		return ingest.ErrTooLarge
	}
	return err
}

// decoder adds the samples of a decompressed body to a batch.
type decoder func(body []byte, b *ingest.Batch) error

// receive stores the samples of a request, once for its idempotency key if it has one. encoding is the Content-Encoding of
// its body.
func (c *Receiver) receive(r *http.Request, encoding string, decode decoder) (*pb.MetricWriteResult, error) {
	ctx := r.Context()
	name, err := database.Resolve(ctx, serve.Send, r.Header.Values(pb.HeaderDatabase)...)
	if err != nil {
		return nil, err
	}

	if err := serve.CheckQuery(r); err != nil {
		return nil, err
	}

	body, err := budget.ReadAll(ctx, r.Body, maxBodyBytes, 1)
	if err == nil {
		body, err = decompress(ctx, body, encoding)
	}
	if err != nil {
		return nil, err
	}

	// Hashing the body first saves a copy of it.
	fingerprinted := wrapperspb.Bytes(fmt.Appendf(nil, "%s %q %x", r.URL.Path, name, xxh3.Hash(body)))
	return serve.Once(ctx, c.table, fingerprinted, func(ctx context.Context) (*pb.MetricWriteResult, error) {
		now, err := c.requestTime(ctx)
		if err != nil {
			return nil, err
		}

		b, err := c.store(ctx, name, body, now, decode)
		if err != nil {
			return nil, err
		}

		result := &pb.MetricWriteResult{Values: int64(b.Stored.Values), Histograms: int64(b.Stored.Histograms), Rejected: int64(b.Rejected)}
		if rejection := b.RejectionError(); rejection != nil {
			result.Rejection = strings.ToValidUTF8(rejection.Error(), "\uFFFD")
		}
		return result, nil
	})
}

// requestTime returns the current time in Unix milliseconds. In a retry with an idempotency key, it returns the first attempt's
// result instead, so that samples without a timestamp are not stored twice.
func (c *Receiver) requestTime(ctx context.Context) (int64, error) {
	shard, err := serve.ShardAt(c.node, uint16(serve.CallerOf(ctx, c.node).ID))
	if err != nil {
		return 0, err
	}

	now := wrapperspb.Int64(serve.Now(c.node).UnixMilli())
	err = calls.Remember(ctx, c.node, shard, "time", now)
	return now.Value, err
}

// store decodes body and stores its samples in the named database. Samples without a timestamp get defaultTime.
func (c *Receiver) store(ctx context.Context, name string, body []byte, defaultTime int64, decode decoder) (*ingest.Batch, error) {
	b := ingest.NewBatch(serve.Now(c.node), func(size int) error { return reserve(ctx, size) })
	b.DefaultTime = defaultTime
	if err := errors.Join(decode(body, b), b.Err(), serve.CheckCredential(ctx)); err != nil {
		return nil, err
	}

	d, err := c.databases.GetOrCreate(ctx, name)
	if err != nil {
		return nil, err
	}
	return b, c.writer.Write(ctx, d, b)
}

func decompress(ctx context.Context, body []byte, encoding string) ([]byte, error) {
	switch strings.ToLower(encoding) {
	case "", "identity":
		return body, nil
	case "gzip":
		return gunzip(ctx, body)
	case "snappy":
		return decodeSnappy(ctx, body)
	}
	return nil, unsupported("Content-Encoding %.64q: use gzip or snappy, or none", encoding)
}

func gunzip(ctx context.Context, body []byte) ([]byte, error) {
	gzipReader, err := gzip.NewReader(bytes.NewReader(body))
	if err == nil {
		body, err = budget.ReadAll(ctx, gzipReader, maxBodyBytes, 1)
	}
	if err != nil && !errors.Is(err, budget.ErrTooLarge) && serve.KindOf(err) == serve.Internal {
		return nil, malformed("the body is not in gzip: %v", err)
	}
	return body, err
}

func decodeSnappy(ctx context.Context, body []byte) ([]byte, error) {
	errFormat := malformed("the body is not in Snappy's block format")
	size, err := snappy.DecodedLen(body)
	switch {
	case err != nil:
		return nil, errFormat
	case size > maxBodyBytes:
		return nil, ingest.ErrTooLarge
	}

	if err := reserve(ctx, size); err != nil {
		return nil, err
	}
	if body, err = snappy.Decode(nil, body); err != nil {
		return nil, errFormat
	}
	return body, nil
}

// respond sends 204 if all samples of a request were stored. Otherwise it returns the error with its HTTP status attached.
func respond(w http.ResponseWriter, result *pb.MetricWriteResult, err error) error {
	if result.GetRejection() != "" {
		err = serve.Invalidf("%s", result.Rejection)
	}
	if err == nil {
		w.WriteHeader(http.StatusNoContent)
	}
	return withStatus(err)
}
