package sim

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/proto"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	limitspb "github.com/holdfastdb/holdfast/api/pb/limits"
)

// restShop is a fixture with three nodes, four shards, an SDK and an HTTP client.
type restShop struct {
	shop
	http *http.Client
}

func withREST(t *testing.T, test func(ctx context.Context, s restShop)) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Minute)
		defer cancel()

		withShop(ctx, t, 3, 4, func(s shop) {
			host := s.net.Host(clientIPs[0])
			dial := func(ctx context.Context, _, addr string) (net.Conn, error) { return host.Dial(ctx, addr) }
			test(ctx, restShop{s, &http.Client{Transport: &http.Transport{DialContext: dial, DisableKeepAlives: true}}})
		})
	})
}

func (s *server) url(path string) string { return fmt.Sprint("http://", s.ip, ":", httpPort, path) }

// request sends JSON to a node and checks the response status. header holds alternating names and values.
func (s restShop) request(want int, to *server, method, path, body string, header ...string) {
	s.t.Helper()
	req, _ := http.NewRequestWithContext(s.t.Context(), method, to.url(path), strings.NewReader(body))
	req.Header.Set("Content-Type", "application/json")

	for i := 0; i < len(header); i += 2 {
		req.Header.Set(header[i], header[i+1])
	}

	httpResp, err := s.http.Do(req)
	if err != nil {
		s.t.Errorf("%s %s on %s: %v", method, path, to.name, err)
		return
	}
	defer httpResp.Body.Close()

	if resp, err := io.ReadAll(httpResp.Body); err != nil || httpResp.StatusCode != want {
		s.t.Errorf("%s %s on %s: got %d %.300s, %v; want %d", method, path, to.name, httpResp.StatusCode, resp, err, want)
	}
}

func TestConcurrentAttributeChangesAreMerged(t *testing.T) {
	withREST(t, func(ctx context.Context, s restShop) {
		id := mustValue(s.sdk.Sessions().Create(ctx, "ann", nil))(s.t).SessionID
		want := make(map[string]int)
		var changing sync.WaitGroup
		for i := range 32 {
			want[fmt.Sprint("name", i)] = i
			changing.Go(func() {
				var header []string
				if i%2 == 0 {
					header = []string{"Idempotency-Key", fmt.Sprint("change-", i)}
				}
				change := fmt.Sprintf(`{"set":{"name%d":%d}}`, i, i)
				s.request(http.StatusOK, s.list()[i%3], "PATCH", "/api/v1/sessions/"+id+"/attributes", change, header...)
			})
		}
		changing.Wait()
		s.expect("attributes", mustValue(s.sdk.Sessions().Get(ctx, id))(s.t).Attributes, want)
	})
}

func TestTopAggregatesAllNodesAndListsMissingNodes(t *testing.T) {
	withREST(t, func(ctx context.Context, s restShop) {
		file := "{domain: edge, descriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: 0}}]}"
		mustValue(limitspb.NewPoliciesClient(s.sdk.Conn()).ImportEnvoy(ctx, &limitspb.ImportEnvoyRequest{Yaml: file}))(s.t)
		time.Sleep(time.Second) // until each node has the imported Envoy configuration

		for _, node := range s.list() {
			s.request(http.StatusTooManyRequests, node, "POST", "/json", `{"domain":"edge","descriptors":[{"entries":[{"key":"user","value":"eve"}]}]}`)
		}

		expect := func(denied float64, missing ...string) {
			s.t.Helper()
			got := mustValue(s.sdk.Limits().GetTop(ctx, &limitspb.LimitTopRequest{Domain: "edge"}))(s.t)
			want := &limitspb.LimitedClient{Client: "user=eve", Policy: "envoy:edge", Denied: denied}
			if len(got.Clients) != 1 || !proto.Equal(got.Clients[0], want) {
				s.t.Errorf("clients: got %v, want only %v", got.Clients, want)
			}
			s.expect("all denials", got.TotalDenied, denied)
			s.expect("missing nodes", got.MissingNodes, missing)
		}

		expect(3)
		mustValue(0, s.list()[2].stop())(s.t)
		expect(2, "n3")
	})
}

func TestRestartedNodeStreamsItsFlagsWithoutLeader(t *testing.T) {
	withREST(t, func(ctx context.Context, s restShop) {
		nodes := s.list()
		large := strings.Repeat("x", 600_000) // needs several frames
		definition := `{"state":"ENABLED","variants":{"on":"` + large + `","off":""},"defaultVariant":"on"}`
		s.request(http.StatusOK, nodes[1], "PUT", "/api/v1/flags/shop/f", definition)
		s.request(http.StatusOK, nodes[2], "POST", "/api/v1/flags/shop/f/kill", "")

		for _, node := range slices.Backward(nodes) {
			mustValue(0, node.stop())(s.t)
		}

		nodes[2].start()
		time.Sleep(2 * time.Second) // until it has opened its disk
		conn := mustValue(grpc.NewClient(fmt.Sprint("passthrough:///", nodes[2].ip, ":", grpcPort),
			grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithContextDialer(s.net.Host(clientIPs[1]).Dial)))(s.t)
		defer conn.Close()

		stream := mustValue(flagspb.NewFlagsClient(conn).Watch(ctx, &flagspb.WatchRequest{Project: "shop"}))(s.t)
		u := mustValue(stream.Recv())(s.t)
		if u.Revision != 2 || !u.Isolated || len(u.Items) != 1 || u.Items[0].KilledVariant != "off" || !strings.Contains(u.Items[0].Definition, large) {
			s.t.Errorf("got %.300v, want the killed flag at revision 2 from an isolated node", u)
		}
	})
}
