package limits

import (
	"context"
	"io"
	"net/http"
	"time"

	rls "github.com/envoyproxy/go-control-plane/envoy/service/ratelimit/v3"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/internal/inject/timeskip"
	"github.com/holdfastdb/holdfast/internal/protocol/limits/limitheader"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// limitHeaders adds the rate limit headers to the HTTP response to a check. It sets status 429 for a denied check if the client
// asked for that with http_status=true.
func limitHeaders(ctx context.Context, w http.ResponseWriter, m proto.Message) error {
	resp, ok := m.(*pb.CheckResponse)
	if !ok {
		return nil
	}

	now := timeskip.FromContext(ctx).Now()
	var limits []limitheader.Limit
	for _, l := range resp.Limits {
		if !l.Shadow {
			limits = append(limits, limitheader.Limit{
				Name: l.PolicyName, Quota: l.Limit, Remaining: l.RemainingQuota, Window: duration(l.Window), Calendar: l.Calendar,
				Concurrency: l.Concurrency, Wait: timeUntilQuota(l, now),
			})
		}
	}

	limitheader.Set(w.Header(), limits)
	if serve.WantsDenialStatus(ctx) && !resp.Allowed {
		if resp.RetryAfter >= 0 {
			w.Header().Set("Retry-After", limitheader.RetryAfter(duration(resp.RetryAfter)))
		}
		w.WriteHeader(http.StatusTooManyRequests)
	}
	return nil
}

// timeUntilQuota returns the time until more quota is available.
func timeUntilQuota(l *pb.LimitState, now time.Time) time.Duration {
	if l.Denied && l.RetryAfter >= 0 {
		return duration(l.RetryAfter)
	}
	return l.ResetTime.AsTime().Sub(now)
}

func duration(seconds float64) time.Duration { return time.Duration(seconds * float64(time.Second)) }

// envoyJSON returns the HTTP handler for Envoy's rate limit service. As in envoyproxy/ratelimit, the status is 429 if
// the request is over the limit. Table.Call honors the idempotency key.
func envoyJSON(table *serve.Table) serve.Handler {
	return func(w http.ResponseWriter, r *http.Request) error {
		var req rls.RateLimitRequest
		body, err := io.ReadAll(r.Body)
		if err == nil {
			err = protojson.Unmarshal(serve.SanitizeJSON(body), &req)
		}
		if err != nil {
			return serve.Invalidf("malformed request: %v", err)
		}

		resp, err := table.Call(r.Context(), rls.RateLimitService_ShouldRateLimit_FullMethodName, &req)
		if err != nil {
			return err
		}

		text, err := protojson.Marshal(resp)
		if err != nil {
			return err
		}

		w.Header().Set("Content-Type", "application/json")
		if resp.(*rls.RateLimitResponse).OverallCode == rls.RateLimitResponse_OVER_LIMIT {
			w.WriteHeader(http.StatusTooManyRequests)
		}

		_, _ = w.Write(text)
		return nil
	}
}
