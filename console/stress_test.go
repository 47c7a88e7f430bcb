package console_test

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"

	monitorpb "github.com/holdfastdb/holdfast/api/pb/admin/monitor"
	queuespb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/console/operations/cluster"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/node/process"
)

func TestOversizedBackURLIsNotEchoed(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		r := c.as("read").post("queue-pause", "queue", "q", "_back", "cluster?x="+strings.Repeat("a", 100_000)).status(http.StatusForbidden)
		if len(r.body) > 100_000 {
			t.Errorf("the response has %d bytes, more than the request", len(r.body))
		}
	})
}

func TestEventStreamsAreLimitedPerPrincipal(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		open := func(viewer *site, want int) (closeStream func()) {
			t.Helper()
			req := must(http.NewRequestWithContext(t.Context(), http.MethodGet, c.base+"live", nil))
			req.Header = viewer.header
			resp, err := c.client.Do(req) //nolint:bodyclose // the caller closes it
			if err != nil {
				t.Fatal(err)
			}
			if resp.StatusCode != want {
				t.Errorf("got status %d, want %d", resp.StatusCode, want)
			}
			return func() { _ = resp.Body.Close() }
		}

		tenant := c.as("read:links:shop")
		operator := c.as("read")

		for range 249 { // one less than the limit per principal
			t.Cleanup(open(tenant, http.StatusOK))
		}

		closeStream := open(tenant, http.StatusOK)
		open(tenant, http.StatusTooManyRequests)()
		open(operator, http.StatusOK)()
		closeStream()
		time.Sleep(2 * time.Second)
		open(tenant, http.StatusOK)()
	})
}

func TestListsAreNotShownAsEmptyWithoutQuorum(t *testing.T) {
	runNodes(t, 3, func(_ *testing.T, c *site) {
		c.awaitText("./", "All is well.")
		reader := c.as("read:queues")

		for _, other := range []string{"127.0.0.2", "127.0.0.3"} {
			c.net.Cut(network.Link{From: other, To: "127.0.0.1"})
			c.net.Cut(network.Link{From: "127.0.0.1", To: other})
		}

		time.Sleep(5 * time.Second)
		c.get("./").has("The events could not be loaded.").lacks("No events", "All is well")
		reader.get("search?q=mail").has("The search is incomplete").lacks("Nothing was found")
		c.get("sessions").lacks("None since")
		c.get("moves").lacks("No replica is moving")
	})
}

// withoutMetrics is a connection on which QueryMetrics always fails.
type withoutMetrics struct{ grpc.ClientConnInterface }

func (c withoutMetrics) Invoke(ctx context.Context, method string, req, resp any, _ ...grpc.CallOption) error {
	if method == monitorpb.Monitor_QueryMetrics_FullMethodName {
		return errors.New("no metrics")
	}
	return c.ClientConnInterface.Invoke(ctx, method, req, resp)
}

func TestOverviewIsNotHealthyWithoutMetrics(t *testing.T) {
	s := cluster.Overview()
	load := s.Views[0].Load
	s.Views[0].Path, s.Views[0].Load = "blind", func(r *page.Request) (any, error) {
		r.Conn = withoutMetrics{r.Conn}
		return load(r)
	}

	run(t, func(_ *testing.T, c *site) {
		c.awaitText("./", "All is well.")
		c.get("blind").has("some nodes did not respond").lacks("All is well")
	}, func(cfg *process.Config) { cfg.Console.Extra = []page.Section{s} })
}

func TestAllQueuesChartIncludesSmallQueues(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		for range 2 { // each batch of enqueues falls between two metric samples, which are 5 s apart
			time.Sleep(time.Until(time.Now().Truncate(5 * time.Second).Add(10100 * time.Millisecond)))
			for i := range 120 {
				must(queuespb.NewTasksClient(c.conn).Enqueue(t.Context(), &queuespb.NewTask{Queue: fmt.Sprint("q", i)}))
			}
		}

		c.awaitText("queues", "Events per second, newest; enqueued 24").lacks("100 largest")
		c.as("read:queues:q*").get("queues").has("100 largest")
	}, withMetricsHistory)
}
