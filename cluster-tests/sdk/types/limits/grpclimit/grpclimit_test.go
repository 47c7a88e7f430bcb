package grpclimit_test

import (
	"context"
	"errors"
	"io"
	"net"
	"regexp"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/client/limits/grpclimit"
	"github.com/holdfastdb/holdfast/cluster-tests/sdk/sdktest"
)

// service is the service behind the rate limiter. It implements gRPC's health API, which has both a unary and a streaming method.
type service struct {
	grpc_health_v1.UnimplementedHealthServer
	calls atomic.Int32
}

func (s *service) Check(context.Context, *grpc_health_v1.HealthCheckRequest) (*grpc_health_v1.HealthCheckResponse, error) {
	s.calls.Add(1)
	return &grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_SERVING}, nil
}

// Watch sends three messages.
func (s *service) Watch(_ *grpc_health_v1.HealthCheckRequest, st grpc.ServerStreamingServer[grpc_health_v1.HealthCheckResponse]) error {
	s.calls.Add(1)
	for range 3 {
		if err := st.Send(&grpc_health_v1.HealthCheckResponse{Status: grpc_health_v1.HealthCheckResponse_SERVING}); err != nil {
			return err
		}
	}
	return nil
}

// testClient calls the service through a limiter.
type testClient struct {
	t       *testing.T
	stub    grpc_health_v1.HealthClient
	service *service
}

func serve(t *testing.T, l *grpclimit.Limiter) *testClient {
	t.Helper()
	s := grpc.NewServer(grpc.ChainUnaryInterceptor(l.Unary), grpc.ChainStreamInterceptor(l.Stream))
	c := &testClient{t: t, service: &service{}}
	grpc_health_v1.RegisterHealthServer(s, c.service)

	lis := bufconn.Listen(1 << 16)
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = s.Serve(lis)
	}()

	conn, err := grpc.NewClient("passthrough:///service", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return lis.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		_ = conn.Close()
		s.Stop()
		<-done
	})
	c.stub = grpc_health_v1.NewHealthClient(conn)
	return c
}

// outcome is the result of a call as seen by the client.
type outcome struct {
	messages int
	err      error
	trailer  metadata.MD
}

// contextWithKey returns a context that sends an API key. If key is empty, no API key is sent.
func (c *testClient) contextWithKey(key string) context.Context {
	if key == "" {
		return c.t.Context()
	}
	return metadata.AppendToOutgoingContext(c.t.Context(), "x-api-key", key)
}

func (c *testClient) unary(key string) (o outcome) {
	_, o.err = c.stub.Check(c.contextWithKey(key), &grpc_health_v1.HealthCheckRequest{}, grpc.Trailer(&o.trailer))
	if o.err == nil {
		o.messages = 1
	}
	return o
}

func (c *testClient) stream(key string) (o outcome) {
	st, err := c.stub.Watch(c.contextWithKey(key), &grpc_health_v1.HealthCheckRequest{})
	for err == nil {
		if _, err = st.Recv(); err == nil {
			o.messages++
		}
	}

	if !errors.Is(err, io.EOF) {
		o.err = err
	}
	if st != nil {
		o.trailer = st.Trailer()
	}
	return o
}

// forUnaryAndStream runs a test with unary calls and with streams.
func forUnaryAndStream(t *testing.T, test func(t *testing.T, kind string, call func(c *testClient, key string) outcome, messages int)) {
	t.Run("unary", func(t *testing.T) { test(t, "unary", (*testClient).unary, 1) })
	t.Run("stream", func(t *testing.T) { test(t, "stream", (*testClient).stream, 3) })
}

// retryInfo returns the delay in the error's RetryInfo, and false if it has none.
func retryInfo(err error) (time.Duration, bool) {
	for _, d := range status.Convert(err).Details() {
		if r, ok := d.(*errdetails.RetryInfo); ok {
			return r.RetryDelay.AsDuration(), true
		}
	}
	return 0, false
}

func TestCallsOverLimitFailWithResourceExhausted(t *testing.T) {
	forUnaryAndStream(t, func(t *testing.T, kind string, call func(*testClient, string) outcome, messages int) {
		name := "grpc-" + kind
		defer sdktest.Quota(t, cluster, name, "client", "key-of-"+kind, 2)()

		c := serve(t, grpclimit.New(sdk.Limits(), grpclimit.ByMetadata("x-api-key"), nil))
		checkTrailer := func(o outcome, key, pattern string) {
			t.Helper()
			if v := o.trailer.Get(key); len(v) != 1 || !regexp.MustCompile("^"+pattern+"$").MatchString(v[0]) {
				t.Errorf("%s is %q, want the form %s", key, v, pattern)
			}
		}

		for _, left := range []string{"1", "0"} {
			o := call(c, "key-of-"+kind)
			if o.err != nil || o.messages != messages {
				t.Fatalf("call with %s tokens left = %+v, want success", left, o)
			}

			checkTrailer(o, "ratelimit-policy", `"`+name+`";q=2`)
			checkTrailer(o, "ratelimit", `"`+name+`";r=`+left+`;t=\d+`)
			if len(o.trailer.Get("retry-after")) > 0 {
				t.Errorf("an allowed call has retry-after: %v", o.trailer)
			}
		}

		o := call(c, "key-of-"+kind)
		if status.Code(o.err) != codes.ResourceExhausted || o.messages != 0 {
			t.Fatalf("call over the limit = %+v, want RESOURCE_EXHAUSTED", o)
		}

		if d, ok := retryInfo(o.err); !ok || d <= 0 || d > 366*24*time.Hour {
			t.Errorf("retryInfo = %v, %v; want a positive delay of at most a year", d, ok)
		}

		checkTrailer(o, "ratelimit-policy", `"`+name+`";q=2`)
		checkTrailer(o, "ratelimit", `"`+name+`";r=0;t=\d+`)
		checkTrailer(o, "retry-after", `[1-9]\d*`)
		if n := c.service.calls.Load(); n != 2 {
			t.Errorf("the service was called %d times, want 2", n)
		}
	})
}

func TestCallsWithoutKeyAreNotLimited(t *testing.T) {
	forUnaryAndStream(t, func(t *testing.T, _ string, call func(*testClient, string) outcome, messages int) {
		c := serve(t, grpclimit.New(closedLimits(t), grpclimit.ByMetadata("x-api-key"), nil))
		if o := call(c, ""); o.err != nil || o.messages != messages || len(o.trailer.Get("ratelimit")) > 0 {
			t.Errorf("unexpected outcome of the call: %+v", o)
		}
	})
}

// A key function sees the method, so it can exempt some methods.
func TestKeyFuncExemptsMethodsAndSetsWeight(t *testing.T) {
	defer sdktest.Quota(t, cluster, "grpc-weighed", "client", "weigher", 10)()
	c := serve(t, grpclimit.New(sdk.Limits(), func(_ context.Context, method string) (limits.Request, bool) {
		return limits.Request{Client: "weigher", Weight: 6}, method == grpc_health_v1.Health_Check_FullMethodName
	}, nil))
	if o := c.unary(""); o.err != nil {
		t.Error(o.err)
	}

	if o := c.unary(""); status.Code(o.err) != codes.ResourceExhausted {
		t.Errorf("second call of weight 6 with a limit of 10: got %v, want RESOURCE_EXHAUSTED", o.err)
	}
	if o := c.stream(""); o.err != nil || o.messages != 3 {
		t.Errorf("call of an exempt method = %+v, want success", o)
	}
}

func TestLeasedDecisionsHaveRetryInfoButNoRateLimitTrailer(t *testing.T) {
	forUnaryAndStream(t, func(t *testing.T, kind string, call func(*testClient, string) outcome, _ int) {
		clientID := "leaser-of-" + kind
		defer sdktest.Quota(t, cluster, "grpc-leased-"+kind, "client", clientID, 3)()

		l := grpclimit.New(cluster.ClientFor(t).Limits(), grpclimit.ByMetadata("x-api-key"), &grpclimit.Options{Leased: true})

		c := serve(t, l)
		if o := call(c, clientID); o.err != nil || len(o.trailer.Get("ratelimit")) > 0 {
			t.Errorf("unexpected outcome of the call: %+v", o)
		}

		// Regardless of how many tokens the client has leased, the limit of 3 must deny the fifth call.
		var last outcome
		for range 4 {
			last = call(c, clientID)
		}

		if d, ok := retryInfo(last.err); status.Code(last.err) != codes.ResourceExhausted || !ok || d <= 0 {
			t.Errorf("unexpected outcome of the call: %+v", last)
		}
		if n := c.service.calls.Load(); n < 1 || n > 3 {
			t.Errorf("%d calls passed a limit of 3", n)
		}
	})
}

// closedLimits returns the Limits API of a closed client. All its calls fail, which simulates an outage.
func closedLimits(t *testing.T) *limits.Service {
	t.Helper()
	c := cluster.ClientFor(t)
	if err := c.Close(); err != nil {
		t.Fatal(err)
	}
	return c.Limits()
}

func TestCallWithInvalidKeyIsRejected(t *testing.T) {
	forUnaryAndStream(t, func(t *testing.T, _ string, call func(*testClient, string) outcome, _ int) {
		c := serve(t, grpclimit.New(sdk.Limits(), func(context.Context, string) (limits.Request, bool) { return limits.Request{IP: "somewhere"}, true }, nil))
		if o := call(c, ""); status.Code(o.err) != codes.InvalidArgument || c.service.calls.Load() != 0 {
			t.Errorf("unexpected outcome of the call: %+v", o)
		}
	})
}

func TestOutageFailsOpenUnlessFailClosedIsSet(t *testing.T) {
	forUnaryAndStream(t, func(t *testing.T, _ string, call func(*testClient, string) outcome, messages int) {
		for _, leased := range []bool{false, true} {
			l := grpclimit.New(closedLimits(t), grpclimit.ByMetadata("x-api-key"), &grpclimit.Options{Leased: leased})
			if o := call(serve(t, l), "anyone"); o.err != nil || o.messages != messages {
				t.Errorf("fail open, leased %v: got %+v, want success", leased, o)
			}

			l = grpclimit.New(closedLimits(t), grpclimit.ByMetadata("x-api-key"), &grpclimit.Options{Leased: leased, FailClosed: true})
			c := serve(t, l)

			// Not RESOURCE_EXHAUSTED: the client did nothing wrong and may try another server.
			if o := call(c, "anyone"); status.Code(o.err) != codes.Unavailable || o.messages != 0 || c.service.calls.Load() != 0 {
				t.Errorf("fail closed, leased %v: got %+v, want UNAVAILABLE", leased, o)
			}
			if o := call(c, ""); o.err != nil {
				t.Errorf("call without an API key during an outage: got %v, want success", o.err)
			}
		}
	})
}

func TestConcurrencySlotIsReleasedWhenCallEnds(t *testing.T) {
	forUnaryAndStream(t, func(t *testing.T, kind string, call func(*testClient, string) outcome, _ int) {
		name := "grpc-slots-" + kind
		defer sdktest.Quota(t, cluster, name, "client", name, 1)()

		change := &pb.UpdatePolicyRequest{PolicyId: name, Algorithm: new("concurrency"), Calendar: new(""), TimeWindow: new(3600.0)}
		if _, err := pb.NewPoliciesClient(sdk.Conn()).UpdatePolicy(t.Context(), change); err != nil {
			t.Fatal(err)
		}

		c := serve(t, grpclimit.New(sdk.Limits(), grpclimit.ByMetadata("x-api-key"), nil))
		for i := range 3 {
			if o := call(c, name); o.err != nil {
				t.Errorf("call %d: %v", i, o.err)
			}
		}
	})
}

func TestPermanentErrorRejectsCall(t *testing.T) {
	forUnaryAndStream(t, func(t *testing.T, _ string, call func(*testClient, string) outcome, _ int) {
		c := serve(t, grpclimit.New(sdk.Limits(), func(context.Context, string) (limits.Request, bool) {
			return limits.Request{Client: "ann", Policies: []string{"typo"}}, true
		}, nil))
		if o := call(c, ""); status.Code(o.err) != codes.Internal || c.service.calls.Load() != 0 {
			t.Errorf("got %v, want INTERNAL without a call of the service", o.err)
		}
	})
}
