package sim

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// flagSite is a fixture with three nodes and a flags SDK. Its tests use a single flag, "ramp".
type flagSite struct {
	site
	sdk *flags.Set
}

func withFlags(t *testing.T, test func(w *flagSite, nodes []*server)) {
	synctest.Test(t, func(t *testing.T) {
		c := New(Options{Seed: 1, Nodes: 3, Shards: 1, TrailingEntries: 4096, Checksum: time.Hour, Logger: slog.New(slog.DiscardHandler)})
		defer func() {
			if err := c.Stop(); err != nil {
				t.Error(err)
			}
		}()

		ctx, cancel := context.WithTimeout(t.Context(), startTimeout)
		defer cancel()

		if err := c.Start(ctx); err != nil {
			t.Fatal(err)
		}

		time.Sleep(10 * time.Second) // until leadership is balanced
		cl, err := c.Dial(ctx, clientIPs[1])
		if err != nil {
			t.Fatal(err)
		}
		defer cl.Close()

		host := c.net.Host(clientIPs[0])
		dial := func(ctx context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) }
		test(&flagSite{site{c, t, &http.Transport{DialContext: dial, DisableKeepAlives: true}}, cl.Flags().Set("default", nil)}, c.list())
	})
}

// put defines the flag, and waits until the SDK has it.
func (w *flagSite) put(jsonFields string) {
	w.t.Helper()
	ctx, cancel := context.WithTimeout(w.t.Context(), maxWait)
	defer cancel()

	var cfg flags.Config
	if err := json.Unmarshal([]byte(`{"variants": {"on": true, "off": false}, `+jsonFields+`}`), &cfg); err != nil {
		w.t.Fatal(err)
	}

	item, err := w.sdk.Put(ctx, "ramp", cfg, nil)
	if err == nil {
		err = w.sdk.WaitFor(ctx, item.Revision)
	}
	if err != nil {
		w.t.Fatal(err)
	}
}

// ofrep evaluates the flag on a node through OFREP, the OpenFeature Remote Evaluation Protocol. The node must respond immediately.
func (w *flagSite) ofrep(s *server, user string) (on bool, etag string) {
	w.t.Helper()
	ctx, cancel := context.WithTimeout(w.t.Context(), maxShortTimeout)
	defer cancel()

	url := fmt.Sprint("http://", s.ip, ":", httpPort, "/ofrep/v1/evaluate/flags")
	req, _ := http.NewRequestWithContext(ctx, http.MethodPost, url, strings.NewReader(`{"context": {"targetingKey": "`+user+`"}}`))
	req.Header.Set("Content-Type", "application/json")

	httpResp, err := w.http.RoundTrip(req)
	if err != nil {
		w.t.Fatalf("OFREP on %s: %v", s.name, err)
	}
	defer httpResp.Body.Close()

	var resp struct{ Flags []struct{ Value *bool } }
	if err := json.NewDecoder(httpResp.Body).Decode(&resp); err != nil || httpResp.StatusCode != http.StatusOK || len(resp.Flags) != 1 || resp.Flags[0].Value == nil {
		w.t.Fatalf("OFREP on %s: got %d %v, %v, want 200 and one value", s.name, httpResp.StatusCode, resp, err)
	}
	return *resp.Flags[0].Value, httpResp.Header.Get("ETag")
}

// expectFlag checks that all the nodes evaluate the flag to want and return the same ETag. It returns that ETag.
func (w *flagSite) expectFlag(want bool, nodes ...*server) string {
	w.t.Helper()
	_, first := w.ofrep(nodes[0], "ada")
	for _, s := range nodes {
		if got, etag := w.ofrep(s, "ada"); got != want || etag != first || etag == "" {
			w.t.Errorf("%s: got %v with ETag %s, want %v with %s", s.name, got, etag, want, first)
		}
	}
	return first
}

func TestPartitionedNodeServesLastKnownFlags(t *testing.T) {
	for i := range 3 { // isolate each node in turn, to cover the catalog's leader
		t.Run(fmt.Sprint("n", i+1), func(t *testing.T) {
			withFlags(t, func(w *flagSite, nodes []*server) {
				isolated := nodes[i]
				others := []*server{nodes[(i+1)%3], nodes[(i+2)%3]}
				w.put(`"defaultVariant": "on"`)

				before := w.expectFlag(true, nodes...)
				for _, s := range others {
					w.net.Cut(network.Link{From: isolated.ip, To: s.ip})
					w.net.Cut(network.Link{From: s.ip, To: isolated.ip})
				}

				for range 20 {
					w.expectFlag(true, nodes...)
					time.Sleep(time.Second)
				}

				w.put(`"defaultVariant": "off"`)
				w.expectFlag(false, others...)
				w.expectFlag(true, isolated)
				w.net.HealAll()

				time.Sleep(maxWait)
				if after := w.expectFlag(false, nodes...); after == before {
					w.t.Errorf("got ETag %s after a change, want a new one", after)
				}
			})
		})
	}
}

func TestNodeRestartedWithoutQuorumServesLastKnownFlags(t *testing.T) {
	withFlags(t, func(w *flagSite, nodes []*server) {
		w.put(`"defaultVariant": "off"`)
		w.put(`"defaultVariant": "on"`)
		want := w.expectFlag(true, nodes...)

		for _, s := range nodes {
			s.powerCut(0)
		}

		for _, s := range nodes {
			s.start()
			for range 10 {
				time.Sleep(2 * time.Second)
				if got := w.expectFlag(true, s); got != want {
					w.t.Errorf("%s: got ETag %s, want %s as before", s.name, got, want)
				}
			}
			s.kill()
		}

		if !w.sdk.Bool(w.t.Context(), "ramp", false, nil) {
			w.t.Error("the SDK without a cluster: got false, want true")
		}
	})
}

func TestFlagsCanBeChangedRightAfterAnyNodeLosesPower(t *testing.T) {
	for i := range 3 { // try each node in turn, to cover the one that the SDK calls first
		withFlags(t, func(w *flagSite, nodes []*server) {
			w.put(`"defaultVariant": "on"`)
			nodes[i].powerCut(0)
			w.put(`"defaultVariant": "off"`)
			w.expectFlag(false, nodes[(i+1)%3], nodes[(i+2)%3])
		})
	}
}

// enabledUsers evaluates the flag for users 0 to 39 on each node and in the SDK. It returns the users for whom the flag is on, keyed by
// node name or "SDK".
func (w *flagSite) enabledUsers() map[string][]int {
	users := map[string][]int{"SDK": nil}
	for _, s := range w.list() {
		users[s.name] = nil
	}

	for i := range 40 {
		user := fmt.Sprint("user-", i)
		if w.sdk.Bool(w.t.Context(), "ramp", false, flags.Context{"targetingKey": user}) {
			users["SDK"] = append(users["SDK"], i)
		}

		for _, s := range w.list() {
			if on, _ := w.ofrep(s, user); on {
				users[s.name] = append(users[s.name], i)
			}
		}
	}

	return users
}

// In thomaspoignant/go-feature-flag#4630, a rollout's percentage kept growing after its end time.
func TestFlagRolloutStopsGrowingAfterLastStep(t *testing.T) {
	testenv.Slow(t)
	withFlags(t, func(w *flagSite, nodes []*server) {
		want := []int{16, 22, 25, 29, 33, 34, 35, 36, 38, 39}
		begin := time.Now().Add(5 * time.Second).Truncate(time.Second)
		w.put(fmt.Sprintf(`"defaultVariant": "off", "rollout": {"variant": "on", "mode": "linear", "steps": [{"at": %q, "percent": 0}, {"at": %q, "percent": 25}]}`,
			begin.Format(time.RFC3339), begin.Add(time.Minute).Format(time.RFC3339)))

		var before map[string][]int
		checkRollout := func(at time.Duration) {
			now := w.enabledUsers()
			for who, got := range now {
				lost := slices.ContainsFunc(before[who], func(user int) bool { return !slices.Contains(got, user) })
				if lost || (at < 0 && len(got) > 0) || (at >= time.Minute && !slices.Equal(got, want)) {
					w.t.Errorf("%s at %v: got %v after %v, want growth from none to %v within a minute", who, at, got, before[who], want)
				}
			}

			before = now
		}

		for _, at := range []time.Duration{-4 * time.Second, 15 * time.Second, 30 * time.Second, 45 * time.Second, time.Minute, 10 * time.Minute} {
			time.Sleep(time.Until(begin.Add(at)))
			checkRollout(at)
		}

		const late = 31 * time.Hour // too long to simulate, so all nodes' clocks jump
		for _, s := range nodes {
			s.skew.Store(int64(late - time.Since(begin)))
		}

		time.Sleep(maxWait)
		if got := time.UnixMilli(int64(nodes[0].running().Node.Now(0))).Sub(begin); got < late {
			w.t.Fatalf("the shard time is %v after the start, want %v", got, late)
		}

		checkRollout(late)
	})
}
