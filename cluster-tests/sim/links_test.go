package sim

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
)

const (
	// staleBound is how long a node may keep serving its cached copy of a link after the link has changed.
	staleBound = time.Second
	oldTarget  = "https://old.example/"
)

// site is a fixture with three nodes and an HTTP client. withLink creates the link /docs and visits it once on each node.
type site struct {
	*Cluster
	t    *testing.T
	http *http.Transport
}

func withLink(t *testing.T, test func(w *site, nodes []*server)) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{Seed: 1, Nodes: 3, Shards: 1, TrailingEntries: 4096, Logger: slog.New(slog.DiscardHandler)})
		ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
		defer cancel()

		if err := c.Start(ctx); err != nil {
			t.Fatal(err)
		}

		time.Sleep(10 * time.Second) // until leadership is balanced
		host := c.net.Host(clientIPs[0])
		w := &site{c, t, &http.Transport{DialContext: func(ctx context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) }}}
		w.change(c.list()[0], "POST", "", `{"alias": "docs", "long_url": "`+oldTarget+`"}`)
		w.expect(http.StatusFound, oldTarget, c.list()...)
		test(w, c.list())

		w.http.CloseIdleConnections()
		if err := c.Stop(); err != nil {
			t.Error(err)
		}
	})
}

func (w *site) send(s *server, method, path, body string) (status int, location string) {
	req, _ := http.NewRequestWithContext(w.t.Context(), method, fmt.Sprint("http://", s.ip, ":", httpPort, path), strings.NewReader(body))
	req.Header.Set("Content-Type", "application/json")
	resp, err := w.http.RoundTrip(req)
	if err != nil {
		w.t.Errorf("%s %s on %s: %v", method, path, s.name, err)
		return 0, ""
	}
	defer resp.Body.Close()
	_, _ = io.Copy(io.Discard, resp.Body)
	return resp.StatusCode, resp.Header.Get("Location")
}

// change sends a write request to the links API of s, and expects status 200.
func (w *site) change(s *server, method, path, body string) {
	w.t.Helper()
	if status, _ := w.send(s, method, "/api/v1/links"+path, body); status != http.StatusOK {
		w.t.Errorf("%s %s %s on %s: got %d, want 200", method, path, body, s.name, status)
	}
}

// expect visits /docs on each of the given nodes, and checks the status and the Location header.
func (w *site) expect(status int, location string, on ...*server) {
	w.t.Helper()
	for _, s := range on {
		if got, to := w.send(s, "GET", "/docs", ""); got != status || to != location {
			w.t.Errorf("a visit on %s: got %d %q, want %d %q", s.name, got, to, status, location)
		}
	}
}

// warm visits the link again, so that the nodes revalidate their cached copies and serve it from memory.
func (w *site) warm(nodes ...*server) {
	w.t.Helper()
	w.expect(http.StatusFound, oldTarget, nodes...)
	time.Sleep(staleBound / 10)
}

func TestDeletedAliasIsFreeOnEveryNode(t *testing.T) {
	withLink(t, func(w *site, nodes []*server) {
		w.warm(nodes...)
		w.change(nodes[0], "DELETE", "/docs", "")
		w.expect(http.StatusNotFound, "", nodes...)
		w.change(nodes[1], "POST", "", `{"alias": "docs", "long_url": "https://new.example/"}`)

		for range 3 {
			w.expect(http.StatusFound, "https://new.example/", nodes...)
			time.Sleep(staleBound)
		}
	})
}

func TestLinkClickLimitAndExpiryUpdatesApplyOnEveryNode(t *testing.T) {
	withLink(t, func(w *site, nodes []*server) {
		w.warm(nodes...) // six clicks so far
		w.change(nodes[0], "PATCH", "/docs", `{"max_clicks": 2}`)
		w.expect(http.StatusGone, "", nodes...)

		expiry := time.Now().Add(2 * time.Second)
		w.change(nodes[1], "PATCH", "/docs", fmt.Sprintf(`{"max_clicks": 8, "expires_at": %q}`, expiry.Format(time.RFC3339Nano)))
		w.expect(http.StatusFound, oldTarget, nodes[2])
		time.Sleep(time.Until(expiry) + 100*time.Millisecond)
		w.expect(http.StatusGone, "", nodes...)
		w.change(nodes[2], "PATCH", "/docs", `{"max_clicks": null, "expires_at": null}`)
		w.expect(http.StatusFound, oldTarget, nodes...)
	})
}

func TestPartitionedNodeStopsRedirectingAfterTakedown(t *testing.T) {
	for i := range 3 { // isolate each node in turn, to cover the shard's leader
		t.Run(fmt.Sprint("n", i+1), func(t *testing.T) {
			withLink(t, func(w *site, nodes []*server) {
				isolated := nodes[i]
				others := []*server{nodes[(i+1)%3], nodes[(i+2)%3]}
				w.warm(nodes...)

				wasLeader := w.leader(1) == isolated
				for _, s := range others {
					w.net.Cut(network.Link{From: isolated.ip, To: s.ip})
					w.net.Cut(network.Link{From: s.ip, To: isolated.ip})
				}

				var visiting sync.WaitGroup
				for n := range 20 {
					visiting.Go(func() {
						time.Sleep(staleBound + time.Duration(n)*staleBound/2)
						w.expect(http.StatusServiceUnavailable, "", isolated)
					})
				}

				w.expect(http.StatusFound, oldTarget, isolated) // served from its cache
				if wasLeader {
					time.Sleep(5 * time.Second) // for an election
				}

				w.change(others[0], "POST", "/docs/takedown", `{"reason": "phishing"}`)
				w.expect(http.StatusGone, "", others...)
				w.expect(http.StatusServiceUnavailable, "", isolated)
				visiting.Wait()

				w.net.HealAll()
				time.Sleep(maxWait)
				w.expect(http.StatusGone, "", nodes...)
			})
		})
	}
}
