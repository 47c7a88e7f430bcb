package clients

import (
	"errors"
	"fmt"
	"io"
	"log"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/segmentio/analytics-go/v3"

	sdk "github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/activity"
)

// activityOf connects to nodes, and creates or finds a project that keeps all events.
func activityOf(t *testing.T, nodes ...*node) (_ *activity.Project, writeKey string) {
	var addrs []string
	for _, n := range nodes {
		addrs = append(addrs, n.GRPC)
	}

	c, err := sdk.Dial(t.Context(), sdk.Config{Addrs: addrs, Timeout: time.Minute})
	must(t, err)
	t.Cleanup(func() { _ = c.Close() })

	project, err := c.Activity().ConfigureProject(t.Context(), "shop", activity.ProjectConfig{Retention: new(time.Duration(0))}, nil)
	must(t, err)
	return c.Activity().Project("shop"), project.WriteKey
}

// leaderFirst returns the nodes, beginning with the leader of the only shard.
func leaderFirst(t *testing.T, nodes []*node) []*node {
	type member struct {
		ID   string `json:"node_id"`
		HTTP string `json:"http_addr"`
	}

	var leader member

	// Leadership of the only shard moves to the node with the smallest id, possibly after the cluster reports healthy. Wait for that.
	eventually(t, "wait for the preferred leader", func() error {
		var status struct {
			Nodes  []member
			Shards []struct{ Info struct{ Leader string } } // the catalog comes first
		}
		if err := nodes[0].call(http.MethodGet, "/api/v1/cluster", nil, &status); err != nil {
			return err
		}

		leader = slices.MinFunc(status.Nodes, func(a, b member) int { return strings.Compare(a.ID, b.ID) })
		if got := status.Shards[1].Info.Leader; got != leader.ID {
			return fmt.Errorf("got the leader %q, want %q", got, leader.ID)
		}
		return nil
	})

	i := slices.IndexFunc(nodes, func(n *node) bool { return n.HTTP == leader.HTTP })
	return slices.Concat(nodes[i:], nodes[:i])
}

// startLeaderKillingProxy starts a reverse proxy and returns its URL. The proxy forwards to nodes[0] until three writes have
// succeeded. It then kills that node, drops the third response, and switches to the other nodes. hasKilled reports whether the node
// was killed and a later write has succeeded.
func startLeaderKillingProxy(t *testing.T, nodes []*node) (url string, hasKilled func() bool) {
	const killAfterWrites = 3
	var stored atomic.Int32
	server := httptest.NewServer(&httputil.ReverseProxy{
		ErrorLog: log.New(io.Discard, "", 0),
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme, r.Out.URL.Host, r.Out.Host = "http", nodes[0].HTTP, r.In.Host
			if n := stored.Load(); n >= killAfterWrites {
				r.Out.URL.Host = nodes[1+n%2].HTTP
			}
		},
		ModifyResponse: func(r *http.Response) error {
			if r.Request.Method != http.MethodPost || r.StatusCode >= http.StatusMultipleChoices || stored.Add(1) != killAfterWrites {
				return nil
			}
			nodes[0].Kill()
			return errors.New("the answer is lost")
		},
	})

	t.Cleanup(server.Close)
	return server.URL, func() bool { return stored.Load() > killAfterWrites }
}

func sendWithGo(t *testing.T, url, writeKey string, people int) {
	c, err := analytics.NewWithConfig(writeKey, analytics.Config{Endpoint: url, BatchSize: 20, Interval: 100 * time.Millisecond})
	must(t, err)
	t.Cleanup(func() { _ = c.Close() }) // close only at the end of the test, because Close stops the client's retries

	for i := range people {
		device := fmt.Sprint("device-", i)
		user := fmt.Sprint("user-", i)
		must(t, errors.Join(
			c.Enqueue(analytics.Page{AnonymousId: device}),
			c.Enqueue(analytics.Identify{AnonymousId: device, UserId: user, Traits: analytics.Traits{"plan": "pro"}}),
			c.Enqueue(analytics.Track{UserId: user, Event: "Paid", Properties: analytics.Properties{"total": 2}}),
		))
		time.Sleep(10 * time.Millisecond)
	}
}

// Each of four Segment clients sends an anonymous page view, a login and an order for every person. Although the leader is killed
// and a response is lost, every event must be stored exactly once.
func TestSegmentClientsStoreExactlyOnceAfterLeaderKill(t *testing.T) {
	const people = 100
	dir := npmInstall(t, "testdata/segment")
	page := httptest.NewServer(http.FileServer(http.Dir(dir)))
	defer page.Close()

	withNode := func(name string) func(*testing.T, string, string, int) {
		return func(t *testing.T, url, key string, people int) {
			run(t, dir, "node", "client.cjs", name, url, key, fmt.Sprint(people))
		}
	}

	for name, send := range map[string]func(t *testing.T, url, key string, people int){
		"analytics-go": sendWithGo, "analytics-node": withNode("segment"), "rudder-sdk-node": withNode("rudder"),
		"analytics-next": func(t *testing.T, url, key string, people int) {
			startProgram(t, "chromium-headless-shell", "--no-sandbox", "--disable-gpu", "--no-proxy-server", "--remote-debugging-port=0",
				"--user-data-dir="+t.TempDir(), fmt.Sprintf("%s/page.html?url=%s&key=%s&people=%d", page.URL, url, key, people))
		},
	} {
		t.Run(name, func(t *testing.T) {
			nodes := leaderFirst(t, startCluster(t))
			api, key := activityOf(t, nodes[1:]...)
			url, hasKilled := startLeaderKillingProxy(t, nodes)
			send(t, url, key, people)

			want := fmt.Sprint(3*people, " events, ", people, " people, a sum of ", 2*people, ", and ", people, " logins with their plan")
			eventually(t, "count the events", func() error {
				if got := totals(t, api); got != want {
					return fmt.Errorf("got %s, want %s", got, want)
				}
				return nil
			})

			_, err := api.Export(t.Context(), nil)
			must(t, err)
			if got := totals(t, api); got != want || !hasKilled() {
				t.Errorf("totals after flushing to Parquet = %s, want %s; leader killed: %v", got, want, hasKilled())
			}
		})
	}
}

// totals summarizes the stored events in the format that the test expects.
func totals(t *testing.T, api *activity.Project) string {
	all, err := api.Query(t.Context(), activity.Query{Kind: activity.Trend, Sum: "total", IncludeBots: true})
	must(t, err)
	withPlan := []activity.Filter{{Field: "properties.plan", Op: activity.Equal, Value: "pro"}}
	logins, err := api.Query(t.Context(), activity.Query{Kind: activity.Trend, Event: "identify", Filters: withPlan, IncludeBots: true})

	must(t, err)
	if len(logins.Trend) == 0 || len(all.Trend) == 0 {
		return "no login"
	}

	row := all.Trend[0]
	return fmt.Sprint(row.Events, " events, ", row.People, " people, a sum of ", row.Sum, ", and ", logins.Trend[0].Events, " logins with their plan")
}
