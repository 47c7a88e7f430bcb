package sim

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
)

func TestLongPollWorksAtNodeWithoutReplica(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{Seed: 1, Nodes: 4, Shards: 1, TrailingEntries: 4096, Logger: slog.New(slog.DiscardHandler)})
		ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
		defer cancel()
		if err := c.Start(ctx); err != nil {
			t.Fatal(err)
		}
		defer func() {
			if err := c.Stop(); err != nil {
				t.Error(err)
			}
		}()
		host := c.net.Host(clientIPs[0])
		web := &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) }}
		post := func(s *server, verb, body string) string {
			req, _ := http.NewRequestWithContext(t.Context(), http.MethodPost, fmt.Sprintf("http://%s:%d/api/v1/queues/q/%s", s.ip, httpPort, verb), strings.NewReader(body))
			httpResp, err := web.RoundTrip(req)
			if err != nil {
				return err.Error()
			}
			defer httpResp.Body.Close()
			text, _ := io.ReadAll(httpResp.Body)
			return string(text)
		}
		nonReplica := c.list()[slices.IndexFunc(c.list(), func(s *server) bool {
			_, has := s.running().Node.Group(1)
			return !has
		})]
		poll := func(name, want string, within time.Duration, whilePolling func()) {
			resp := make(chan string, 1)
			go func() { resp <- post(nonReplica, "lease", `{"wait_seconds":60,"lease_seconds":3600}`) }()
			time.Sleep(time.Second)
			whilePolling()

			begin := time.Now()
			if got := <-resp; !strings.Contains(got, want) || time.Since(begin) > within {
				t.Errorf("%s: got %s after %v, want %s within %v", name, got, time.Since(begin), want, within)
			}
		}
		const task, none, soon = `"payload":7`, `"tasks":[]`, 200 * time.Millisecond
		enqueue := func() { post(c.leader(1), "tasks", "{"+task+"}") }

		poll("longer than the timeouts of HTTP", none, 2*time.Second, func() { time.Sleep(58 * time.Second) })
		poll("new task", task, soon, enqueue)
		leader := c.leader(1)
		c.net.Cut(network.Link{From: nonReplica.ip, To: leader.ip})
		c.net.Cut(network.Link{From: leader.ip, To: nonReplica.ip})
		poll("cut off from the leader", task, 3*time.Second, func() {
			time.Sleep(2 * time.Second)
			enqueue()
		})
		c.net.HealAll()
		poll("new leader", task, soon, func() {
			c.leader(1).powerCut(100)
			time.Sleep(15 * time.Second)
			enqueue()
		})
		poll("shutdown", none, soon, func() {
			if err := nonReplica.stop(); err != nil {
				t.Error(err)
			}
		})
	})
}
