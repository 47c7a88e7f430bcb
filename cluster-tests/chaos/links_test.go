package chaos

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/http"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/links"
	"github.com/holdfastdb/holdfast/internal/testenv"
)

// Visitors connect only to the nodes that are not killed. If a node died after counting a click but before responding, the click would
// be used up without a redirect.
func TestClickLimitIsExactWhenLeaderIsKilled(t *testing.T) {
	testenv.Slow(t)
	const limit, visitors, earlyVisitors = 100, 200, 90
	c, err := Start(t, Options{Nodes: 3, Shards: 1, Heartbeat: lanHeartbeat})
	if err != nil {
		t.Fatal(err)
	}

	cl, err := c.Dial(0)
	if err != nil {
		t.Fatal(err)
	}

	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()

	if _, err := cl.Links().Create(ctx, "https://shop.example/", &links.CreateOptions{Alias: "offer", MaxClicks: limit}); err != nil {
		t.Fatal(err)
	}

	var leader *Node
	for leader == nil {
		leads, err := c.Leaders(ctx)
		if err != nil {
			t.Fatal(err)
		}
		for n := range leads {
			leader = n
		}
	}

	survivors := slices.DeleteFunc(slices.Clone(c.Nodes), func(n *Node) bool { return n == leader })
	transport := &http.Transport{MaxIdleConnsPerHost: visitors}
	defer transport.CloseIdleConnections()

	var redirected atomic.Int64
	visit := func(i int) (retry bool) {
		req, _ := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+survivors[i%2].env.http+"/offer", nil)
		resp, err := transport.RoundTrip(req)
		if err != nil {
			t.Errorf("visitor %d: %v", i, err)
			return false
		}
		defer resp.Body.Close()

		switch resp.StatusCode {
		case http.StatusFound:
			return redirected.Add(1) <= limit
		case http.StatusServiceUnavailable:
			time.Sleep(50 * time.Millisecond)
			return true
		case http.StatusGone:
		default:
			t.Errorf("visitor %d: got %s, want 302, 410 or 503", i, resp.Status)
		}

		return false
	}

	// The first response triggers the kill of the leader while other clicks are in flight. There are fewer early
	// visitors than the limit allows, so the limit is reached under the next leader.
	killed := make(chan struct{})
	kill := sync.OnceFunc(func() { leader.Kill(); close(killed) })
	var visiting sync.WaitGroup
	for i := range visitors {
		visiting.Go(func() {
			if i < earlyVisitors {
				visit(i)
				kill()
			}

			<-killed
			for retry := true; retry; {
				retry = visit(i)
			}
		})
	}
	visiting.Wait()

	l, err := cl.Links().Get(ctx, "offer", nil)
	if err != nil {
		t.Fatal(err)
	}
	if redirected.Load() != limit || l.Clicks != limit {
		t.Errorf("%d visitors were redirected and the link has %d clicks, want %d", redirected.Load(), l.Clicks, limit)
	}
}

func TestShortCodesStayUniqueInNearlyFullCodeSpaceAcrossKills(t *testing.T) {
	testenv.Slow(t)
	const wantLinks, callers, killEvery = 3100, 32, 1000 // there are 3,249 codes of two characters
	c, err := Start(t, Options{Nodes: 3, Shards: 2, Heartbeat: lanHeartbeat})
	if err != nil {
		t.Fatal(err)
	}

	cl, err := c.Dial(30 * time.Second)
	if err != nil {
		t.Fatal(err)
	}

	var (
		targets          sync.Map // short code -> long URL
		created, unknown atomic.Int64
		faults           sync.Mutex // ensures that at most one node is down at a time
		working          sync.WaitGroup
	)

	for caller := range callers {
		working.Go(func() {
			for i := 0; !t.Failed() && created.Load()+unknown.Load() < wantLinks; i++ {
				target := fmt.Sprint("https://shop.example/", caller, "/", i)
				l, err := cl.Links().Create(t.Context(), target, &links.CreateOptions{CodeLength: 2})
				if errors.Is(err, client.ErrOutcomeUnknown) || errors.Is(err, client.ErrUnavailable) {
					unknown.Add(1)
					continue
				}

				if err != nil {
					t.Error(err)
					return
				}

				if other, taken := targets.LoadOrStore(l.ShortCode, target); taken || len(l.ShortCode) != 2 {
					t.Errorf("code %q was given to %s and %s", l.ShortCode, other, target)
				}

				n := created.Add(1)
				faults.Lock()
				if n%killEvery == 0 {
					victim := c.Nodes[n/killEvery%3]
					victim.Kill()
					if err := cmp.Or(victim.Start(), victim.WaitReady(recoveryTimeout)); err != nil {
						t.Error(err)
					}
				}
				faults.Unlock()
			}
		})
	}
	working.Wait()

	var found, unacknowledged int64
	for req := (&pb.SearchRequest{PageSize: 1000}); ; {
		page, err := pb.NewLinksClient(cl.Conn()).Search(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}

		for _, l := range page.Links {
			if want, _ := targets.Load(l.ShortCode); want == l.LongUrl {
				found++
			} else {
				unacknowledged++
			}
		}

		if req.PageToken = page.NextPageToken; req.PageToken == "" {
			break
		}
	}

	if found != created.Load() || found < wantLinks*9/10 || unacknowledged > unknown.Load() {
		t.Errorf("%d of %d acknowledged links have their codes, and there are %d other links after %d errors", found, created.Load(), unacknowledged, unknown.Load())
	}
}
