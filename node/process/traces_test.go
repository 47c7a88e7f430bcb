package process_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"regexp"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"go.opentelemetry.io/otel/exporters/otlp/otlptrace/otlptracehttp"
	"go.opentelemetry.io/otel/propagation"
	sdk "go.opentelemetry.io/otel/sdk/trace"
	export "go.opentelemetry.io/proto/otlp/collector/trace/v1"
	tracepb "go.opentelemetry.io/proto/otlp/trace/v1"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/proto"

	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/otelholdfast"
	"github.com/holdfastdb/holdfast/client/queues"
	"github.com/holdfastdb/holdfast/internal/tracing"
	"github.com/holdfastdb/holdfast/internal/tracing/otlp"
	"github.com/holdfastdb/holdfast/node/process"
)

// collector is an OTLP receiver that keeps the spans in memory. It embeds an exporter that sends to this receiver.
type collector struct {
	export.UnimplementedTraceServiceServer
	*otlp.Exporter
	t     *testing.T
	mu    sync.Mutex
	spans []span
}

type span struct {
	*tracepb.Span
	node string // empty for the SDK
}

// setOTEL replaces all OTEL_ variables. Settings have the form NAME=value, where NAME omits the OTEL_ prefix.
func setOTEL(t *testing.T, settings ...string) {
	for _, s := range os.Environ() {
		if name, _, _ := strings.Cut(s, "="); strings.HasPrefix(name, "OTEL_") {
			t.Setenv(name, "") // restores it after the test
			_ = os.Unsetenv(name)
		}
	}

	for _, s := range settings {
		name, value, _ := strings.Cut(s, "=")
		t.Setenv("OTEL_"+name, value)
	}
}

func openExporter(t *testing.T, log io.Writer, settings ...string) *otlp.Exporter {
	setOTEL(t, append(settings, "BSP_SCHEDULE_DELAY=5")...)
	e, err := otlp.Open(t.Context(), slog.New(slog.NewTextHandler(log, nil)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(e.Close)
	return e
}

func newCollector(t *testing.T, settings ...string) *collector {
	c, overGRPC := &collector{t: t}, grpc.NewServer()
	export.RegisterTraceServiceServer(overGRPC, c)

	server := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var req export.ExportTraceServiceRequest
		if slices.Contains(settings, "EXPORTER_OTLP_PROTOCOL=grpc") {
			overGRPC.ServeHTTP(w, r)
		} else if body, err := io.ReadAll(r.Body); err == nil && proto.Unmarshal(body, &req) == nil {
			_, _ = c.Export(r.Context(), &req)
		}
	}))

	server.Config.Protocols = new(http.Protocols)
	server.Config.Protocols.SetHTTP1(true)
	server.Config.Protocols.SetUnencryptedHTTP2(true)
	server.Start()
	t.Cleanup(server.Close)
	c.Exporter = openExporter(t, io.Discard, append(settings, "EXPORTER_OTLP_ENDPOINT="+server.URL, "BSP_MAX_QUEUE_SIZE=100000")...)
	return c
}

func (c *collector) Export(_ context.Context, req *export.ExportTraceServiceRequest) (*export.ExportTraceServiceResponse, error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, r := range req.ResourceSpans {
		var node string
		for _, a := range r.Resource.Attributes {
			if a.Key == "service.instance.id" {
				node = a.Value.GetStringValue()
			}
		}

		for _, scope := range r.ScopeSpans {
			for _, s := range scope.Spans {
				c.spans = append(c.spans, span{s, node})
			}
		}
	}

	return &export.ExportTraceServiceResponse{}, nil
}

func (c *collector) received() []span {
	c.mu.Lock()
	defer c.mu.Unlock()
	return slices.Clone(c.spans)
}

// waitForChain waits for a chain of spans that descends from traceparent, and returns the last span. Each span is given as
// node:name. Two spans that link to each other count as parent and child.
func (c *collector) waitForChain(traceparent string, chain ...string) span {
	c.t.Helper()
	parts := strings.Split(traceparent, "-")
	root := span{Span: &tracepb.Span{}}
	root.TraceId, _ = hex.DecodeString(parts[1])
	root.SpanId, _ = hex.DecodeString(parts[2])

	for begun := time.Now(); time.Since(begun) < time.Minute; time.Sleep(5 * time.Millisecond) {
		found := []span{root}
		for _, name := range chain {
			found = slices.DeleteFunc(c.received(), func(s span) bool { return s.node+":"+s.Name != name || !slices.ContainsFunc(found, s.isChildOf) })
		}
		if len(found) > 0 {
			return found[0]
		}
	}

	c.t.Fatalf("got the spans %v, want %q", c.received(), chain)
	return span{}
}

func (s span) isChildOf(p span) bool {
	return (bytes.Equal(s.TraceId, p.TraceId) && bytes.Equal(s.ParentSpanId, p.SpanId)) || (s.linksTo(p) && p.linksTo(s))
}

func (s span) linksTo(p span) bool {
	return slices.ContainsFunc(s.Links, func(l *tracepb.Span_Link) bool { return bytes.Equal(l.SpanId, p.SpanId) })
}

// text waits until all finished spans have been exported, and returns them, one per line.
func (c *collector) text() string {
	last := newTraceparent()
	recordTestSpan(c.t.Context(), c.Tracer("", ""), last)
	c.waitForChain(last, ":test")

	var b strings.Builder
	for _, s := range c.received() {
		fmt.Fprintf(&b, "%x %v\n", s.TraceId, s.Span)
	}
	return b.String()
}

func recordTestSpan(ctx context.Context, tracer *tracing.Tracer, traceparent string) {
	ctx, r := tracing.Accept(ctx, "test", traceparent)
	tracer.Begin(ctx, "test")
	r.End("OK", false)
}

func newTraceparent() string { return fmt.Sprintf("00-%.16x-%.8x-01", rand.Text(), rand.Text()) }

func traceID(traceparent string) string { return traceparent[3:35] }

// startPair starts two nodes. The first has the only replica of the only shard.
func startPair(t *testing.T, first, second *tracing.Tracer) (leader, other *authNode) {
	leader = startAuthNode(t, func(c *process.Config) { c.Auth, c.Node.Tracer = false, first })
	return leader, startAuthNode(t, func(c *process.Config) {
		c.Auth = false
		c.Node.Tracer = second
		c.Node.Name, c.Node.Bootstrap, c.Node.Join = "n2", false, []string{leader.Node.GossipAddr()}
	})
}

func (g *authNode) enqueueTraced(header ...string) (traceparent, id string) {
	traceparent = newTraceparent()
	var r queuespb.EnqueueResponse

	header = append(header, "traceparent", traceparent)
	if err := firstResponse(g.t.Context(), g.conn, queuespb.Tasks_Enqueue_FullMethodName, &queuespb.NewTask{Queue: "other"}, &r, header...); err != nil {
		g.t.Fatal(err)
	}
	return traceparent, r.TaskId
}

func TestTracePropagatesFromSDKToApplyAndWorker(t *testing.T) {
	c := newCollector(t)
	g := startAuthNode(t, func(cfg *process.Config) { cfg.Auth, cfg.Node.Tracer = false, c.Tracer("n1", "") })
	exporter, err := otlptracehttp.New(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	tracer := otelholdfast.New(sdk.NewTracerProvider(sdk.WithSyncer(exporter)))
	cl, err := client.Dial(t.Context(), client.Config{Addrs: []string{g.GRPCAddr()}, Tracer: tracer})
	if err != nil {
		t.Fatal(err)
	}
	defer cl.Close()

	parent := newTraceparent()
	ctx := propagation.TraceContext{}.Extract(t.Context(), propagation.MapCarrier{"traceparent": parent})

	id, err := cl.Queues().Enqueue(ctx, "single", "send", []byte(canary), nil)
	if err != nil {
		t.Fatal(err)
	}
	entry := []string{":holdfast.queues.v1.NewTask", "n1:queues.Enqueue", "n1:propose", "n1:entry"}
	replicate := c.waitForChain(parent, append(entry, "n1:replicate")...)
	apply := c.waitForChain(parent, append(entry, "n1:apply")...)
	if replicate.EndTimeUnixNano != apply.StartTimeUnixNano {
		t.Errorf("got %v and %v, want the second to start when the first ends", replicate, apply)
	}
	g.wantExemplars(parent, "frame", "request")

	_, errTask := cl.Queues().Get(ctx, id)
	_, errList := client.Collect(cl.Sessions().List(ctx, canary))
	_, errBatch := cl.Queues().EnqueueBatch(ctx, "batch", []queues.NewTask{{Type: "send"}})
	_, errFlow := cl.Queues().SubmitWorkflow(ctx, "w", []queues.NewTask{{Name: "a", Queue: "flow", Type: "send"}})
	if err := errors.Join(errTask, errList, errBatch, errFlow); err != nil {
		t.Fatal(err)
	}
	c.waitForChain(parent, ":holdfast.queues.v1.Tasks/GetTask", "n1:queues.GetTask", "n1:read")
	c.waitForChain(parent, ":holdfast.v1.ListSessions", "n1:sessions.List", "n1:read")

	names := []string{"single", "batch", "flow"}
	w := cl.Queues().NewWorker(names, &queues.WorkerOptions{Logger: slog.New(slog.DiscardHandler)})
	w.Use(tracer.Middleware)
	w.Handle("send", func(context.Context, *queues.Task) error { return errors.New(canary) })

	var running sync.WaitGroup
	defer running.Wait()
	workerCtx, stop := context.WithCancel(t.Context())
	defer stop()
	running.Go(func() { _ = w.Run(workerCtx) })
	for _, queue := range names {
		if s := c.waitForChain(parent, ":process "+queue); s.Status.GetCode() != tracepb.Status_STATUS_CODE_ERROR {
			t.Errorf("got %v, want a failed span", s)
		}
	}
	if all := c.text(); strings.Contains(all, canary) || strings.Contains(all, "v1.Lease") {
		t.Errorf("got %s, want no user data and no spans for the worker's own calls", all)
	}
}

func (g *authNode) wantExemplars(traceparent string, histograms ...string) {
	g.t.Helper()
	r := g.send("GET /metrics", "Accept", "application/openmetrics-text")
	defer r.Body.Close()

	text, _ := io.ReadAll(r.Body)
	for _, name := range histograms {
		if want := `holdfast_` + name + `_seconds_bucket.* # \{trace_id="` + traceID(traceparent); !regexp.MustCompile(want).Match(text) {
			g.t.Errorf("the metrics lack %s", want)
		}
	}
}

func TestTraceFollowsRequestToLeader(t *testing.T) {
	// The sampler drops root spans. The spans of Raft entries have no parent, but must still be recorded.
	c := newCollector(t, "EXPORTER_OTLP_PROTOCOL=grpc", "TRACES_SAMPLER=parentbased_always_off")
	_, other := startPair(t, c.Tracer("n1", ""), c.Tracer("n2", ""))
	write := []string{"n2:queues.Enqueue", "n2:forward", "n1:propose", "n1:entry", "n1:apply"}
	parent, _ := other.enqueueTraced("idempotency-key", "k")
	c.waitForChain(parent, write...)
	parent, id := other.enqueueTraced()
	c.waitForChain(parent, write...)
	other.wantExemplars(parent, "grpc", "request")

	parent = newTraceparent()
	other.send("GET /api/v1/tasks/"+id, "traceparent", parent).Body.Close()
	c.waitForChain(parent, "n2:queues.GetTask", "n2:forward", "n1:read")
	other.wantExemplars(parent, "http", "request")
}

func TestLeaderWithoutTracingServesTracedRequests(t *testing.T) {
	c := newCollector(t)
	_, other := startPair(t, nil, c.Tracer("n2", ""))
	parent, _ := other.enqueueTraced()
	c.waitForChain(parent, "n2:queues.Enqueue", "n2:forward")
}

func TestOnlyAuthorizedRequestsWithSampledTraceparentJoinTrace(t *testing.T) {
	c := newCollector(t)
	g := startAuthNode(t, func(cfg *process.Config) { cfg.Node.Tracer = c.Tracer("n1", "") })
	p := newTraceparent()
	for _, test := range []struct{ traceparent, key, want string }{
		{p, "", "401"}, {p, g.key("read:links"), "403"},
		{p[:53] + "00", g.key("read"), admitted}, {p[:40], g.key("read"), admitted}, {strings.Repeat(p, 50), g.key("read"), admitted},
	} {
		if got := g.overHTTP("GET /api/v1/policies", test.key, "traceparent", test.traceparent); got != test.want {
			t.Errorf("%.60s: got %s, want %s", test.traceparent, got, test.want)
		}
	}

	if all := c.text(); strings.Contains(all, traceID(p)) {
		t.Errorf("got %s, want no span in the trace %s", all, p)
	}

	g.overHTTP("GET /api/v1/policies", g.key("read"), "traceparent", p)
	c.waitForChain(p, "n1:limits.ListPolicies")
}

// The export timeouts are set to a day, so the test would hang if anything waited for them.
func TestUnresponsiveCollectorBlocksNeitherRequestsNorClose(t *testing.T) {
	l, err := new(net.ListenConfig).Listen(t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()

	for _, protocol := range []string{"grpc", "http/protobuf"} {
		var log bytes.Buffer
		e := openExporter(t, &log, "EXPORTER_OTLP_ENDPOINT=http://"+l.Addr().String(), "EXPORTER_OTLP_PROTOCOL="+protocol,
			"EXPORTER_OTLP_TIMEOUT=86400000", "BSP_EXPORT_TIMEOUT=86400000", "BSP_MAX_QUEUE_SIZE=10")

		tracer := e.Tracer("n1", "")
		for range 1000 {
			recordTestSpan(t.Context(), tracer, "")
		}

		e.Close()
		if strings.Count(log.String(), "cannot export spans") != 1 {
			t.Errorf("%s: got the log %q, want one warning", protocol, &log)
		}
	}
}

func TestOTELVariablesEnableTracing(t *testing.T) {
	const endpoint = "EXPORTER_OTLP_ENDPOINT=http://localhost:1 "
	for settings, want := range map[string]string{
		"":                                "off",
		"SERVICE_NAME=x":                  "off",
		endpoint + "SDK_DISABLED=TRUE":    "off",
		endpoint + "TRACES_EXPORTER=none": "off",
		endpoint:                          "on",
		"TRACES_EXPORTER=otlp":            "on",
		"EXPORTER_OTLP_TRACES_ENDPOINT=https://localhost/x": "on",
		"TRACES_EXPORTER=zipkin":                            "OTEL_TRACES_EXPORTER must",
		"EXPORTER_OTLP_ENDPOINT=localhost:4318":             "OTEL_EXPORTER_OTLP_ENDPOINT must",
		endpoint + "EXPORTER_OTLP_TRACES_PROTOCOL=udp":      "OTEL_EXPORTER_OTLP_TRACES_PROTOCOL must",
		endpoint + "BSP_MAX_QUEUE_SIZE=-1":                  "OTEL_BSP_MAX_QUEUE_SIZE must",
	} {
		setOTEL(t, strings.Fields(settings)...)
		e, err := otlp.Open(t.Context(), slog.New(slog.DiscardHandler))

		got := "off"
		if err != nil {
			got = err.Error()
		} else if e.Tracer("n1", "") != nil {
			got = "on"
		}

		if e.Close(); !strings.HasPrefix(got, want) {
			t.Errorf("%s: got %q, want %q", settings, got, want)
		}
	}
}
