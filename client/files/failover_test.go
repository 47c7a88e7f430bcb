package files_test

import (
	"context"
	"errors"
	"io"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/files"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/internal/testenv/memnet"
)

// respond503 is a sentinel value for clientWithDelays: instead of waiting, the server responds immediately with 503.
const respond503 = -1

// clientWithDelays returns a client whose nth HTTP request gets its response after delays[n], regardless of the URL.
func clientWithDelays(t *testing.T, urls []string, delays []time.Duration) *files.Service {
	var requests atomic.Int32
	web := memnet.Listen(1 << 16)

	server := &http.Server{Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.Copy(io.Discard, r.Body)
		delay := delays[requests.Add(1)-1]
		switch {
		case delay == respond503:
			w.WriteHeader(http.StatusServiceUnavailable)
		case sleep.For(r.Context(), delay) == nil:
			_, _ = io.WriteString(w, "content")
		}
	})}

	go func() { _ = server.Serve(web) }()
	t.Cleanup(func() { _ = server.Close() })

	cluster := fake.New(t, "n1")
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		if strings.HasPrefix(addr, "web") {
			return web.DialContext(ctx)
		}
		return cluster.Dial(ctx, addr)
	}

	c, err := client.Dial(t.Context(), client.Config{Addrs: cluster.Seeds(), HTTPURLs: urls, Dial: dial})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c.Files()
}

func TestTransferFailsOverEarlyFromUnresponsiveNode(t *testing.T) {
	transfers := map[string]func(context.Context, *files.Service) error{
		"sending": func(ctx context.Context, api *files.Service) error {
			return api.UploadDerived(ctx, "id", "name", strings.NewReader("content"), 7)
		},
		"receiving": func(ctx context.Context, api *files.Service) error {
			content, err := api.Open(ctx, "id", nil)
			if err != nil {
				return err
			}
			return content.Close()
		},
	}

	oneNode := []string{"http://web1"}
	twoNodes := []string{"http://web1", "http://web2"}
	const slow = 20 * time.Second
	cases := map[string]struct {
		urls   []string
		delays []time.Duration
		want   time.Duration
	}{
		"one node is cut off":                 {twoNodes, []time.Duration{time.Hour, 0}, 6 * time.Second},
		"one node rejects and one is cut off": {twoNodes, []time.Duration{respond503, time.Hour, 0}, 7 * time.Second},
		"all nodes are slow":                  {twoNodes, []time.Duration{slow, slow}, 6*time.Second + slow},
		"the only node is slow":               {oneNode, []time.Duration{slow}, slow},
	}

	for direction, transfer := range transfers {
		for name, c := range cases {
			t.Run(direction+" while "+name, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					api := clientWithDelays(t, c.urls, c.delays)
					begin := time.Now()
					err := transfer(t.Context(), api)
					if took := time.Since(begin).Round(time.Second); err != nil || took != c.want {
						t.Errorf("got the error %v after %v, want success after %v", err, took, c.want)
					}
				})
			})
		}
	}
}

func TestTransferWithMalformedCredentialIsUnauthenticated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var malformed atomic.Bool
		token := func(context.Context) (string, error) {
			if malformed.Load() {
				return "two words", nil
			}
			return "key", nil
		}

		cluster := fake.New(t, "n1")
		c, err := client.Dial(t.Context(), client.Config{
			Addrs: cluster.Seeds(), HTTPURLs: []string{"https://web1"}, Dial: cluster.Dial, Token: token, AllowPlaintextKey: true,
		})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()

		malformed.Store(true)
		if _, err := c.Files().Open(t.Context(), "id", nil); !errors.Is(err, client.ErrUnauthenticated) {
			t.Errorf("Open() = %v, want ErrUnauthenticated", err)
		}
	})
}
