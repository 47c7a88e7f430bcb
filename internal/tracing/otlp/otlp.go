// Package otlp sends spans to a collector, as configured by the OTEL_ environment variables.
package otlp

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracegrpc"
	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/sdk/resource"
	sdk "go.opentelemetry.io/otel/sdk/trace"

	"github.com/holdfastdb/holdfast/internal/tracing"
)

const (
	// closeTimeout is how long Close tries to send the last spans.
	closeTimeout = 500 * time.Millisecond
	// minLogInterval is the minimum time between two logged failures.
	minLogInterval = time.Minute
)

// Exporter sends spans in the background, and drops them when its queue is full. A nil Exporter means that tracing is off.
type Exporter struct {
	queue  sdk.SpanProcessor
	sender *sender
	abort  context.CancelFunc
}

// Open returns an exporter, or nil if the environment does not enable tracing. It does not wait for the collector.
func Open(ctx context.Context, log *slog.Logger) (*Exporter, error) {
	kind := strings.ToLower(os.Getenv("OTEL_TRACES_EXPORTER"))
	_, endpoint := setting("ENDPOINT")
	if strings.EqualFold(os.Getenv("OTEL_SDK_DISABLED"), "true") || kind == "none" || (kind == "" && endpoint == "") {
		return nil, nil
	}
	if kind != "" && kind != "otlp" {
		return nil, errors.New("OTEL_TRACES_EXPORTER must be otlp or none")
	}
	if err := validateEnv(); err != nil {
		return nil, err
	}

	client, err := newClient(ctx)
	if err != nil {
		return nil, err
	}

	aborted, abort := context.WithCancel(context.Background())
	s := &sender{SpanExporter: client, abortCtx: aborted, log: log}
	return &Exporter{queue: sdk.NewBatchSpanProcessor(s), sender: s, abort: abort}, nil
}

// setting returns OTEL_EXPORTER_OTLP_TRACES_<suffix> if it is set, and otherwise the generic OTEL_EXPORTER_OTLP_<suffix>.
func setting(suffix string) (name, value string) {
	if name = "OTEL_EXPORTER_OTLP_TRACES_" + suffix; os.Getenv(name) == "" {
		name = "OTEL_EXPORTER_OTLP_" + suffix
	}
	return name, strings.TrimSpace(os.Getenv(name))
}

// validateEnv rejects values that would make the library panic, spin, or export to the wrong address.
func validateEnv() error {
	if name, endpoint := setting("ENDPOINT"); endpoint != "" {
		if u, err := url.Parse(endpoint); err != nil || u.Host == "" || (u.Scheme != "http" && u.Scheme != "https") {
			return fmt.Errorf("%s must be a URL such as http://localhost:4318", name)
		}
	}

	const maxValue = 1_000_000
	for _, name := range []string{"OTEL_BSP_MAX_QUEUE_SIZE", "OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "OTEL_BSP_SCHEDULE_DELAY"} {
		if n, err := strconv.Atoi(cmp.Or(os.Getenv(name), "1")); err != nil || n < 1 || n > maxValue {
			return fmt.Errorf("%s must be a number from 1 to %d", name, maxValue)
		}
	}
	return nil
}

func newClient(ctx context.Context) (sdk.SpanExporter, error) {
	switch name, protocol := setting("PROTOCOL"); protocol {
	case "", "http/protobuf", "http/json":
		return otlptracehttp.New(ctx)
	case "grpc":
		return otlptracegrpc.New(ctx)
	default:
		return nil, fmt.Errorf("%s must be http/protobuf, http/json or grpc", name)
	}
}

// Tracer returns the tracer for a node.
func (e *Exporter) Tracer(node, version string) *tracing.Tracer {
	if e == nil {
		return nil
	}

	defaults := []attribute.KeyValue{
		attribute.String("service.name", "holdfast"), attribute.String("service.instance.id", node), attribute.String("service.version", version),
	}
	source := sdk.WithResource(resource.NewSchemaless(append(defaults, resource.Environment().Attributes()...)...))
	queue := sdk.WithSpanProcessor(e.queue)
	return tracing.New(sdk.NewTracerProvider(source, queue), sdk.NewTracerProvider(source, queue, sdk.WithSampler(sdk.AlwaysSample())))
}

// Close flushes the remaining spans and stops the exporter. If the last export failed, it drops them instead.
func (e *Exporter) Close() {
	if e == nil {
		return
	}

	defer e.abort()
	if e.sender.failing.Load() {
		e.abort()
	}
	defer time.AfterFunc(closeTimeout, e.abort).Stop()

	// Pass no deadline, because Shutdown leaks its goroutines when one expires. The error is ignored because the sender logs failed
	// exports.
	_ = e.queue.Shutdown(context.Background())
}

// sender makes exports abortable, and logs their errors, which would otherwise go to the library's global handler.
type sender struct {
	sdk.SpanExporter
	abortCtx   context.Context
	log        *slog.Logger
	failing    atomic.Bool // the last export failed
	lastLogged time.Time
}

// ExportSpans implements sdk.SpanExporter. It is not called concurrently.
func (s *sender) ExportSpans(ctx context.Context, spans []sdk.ReadOnlySpan) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.abortCtx, cancel)()

	err := s.abortCtx.Err()
	if err == nil {
		err = s.SpanExporter.ExportSpans(ctx, spans)
	}

	s.failing.Store(err != nil)
	if err != nil && time.Since(s.lastLogged) >= minLogInterval {
		s.lastLogged = time.Now()
		s.log.Warn("cannot export spans", "error", err)
	}
	return nil
}
