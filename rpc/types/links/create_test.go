package links

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// inCluster runs a test with a new cluster in virtual time.
func inCluster(t *testing.T, test func(*testing.T, *servetest.Cluster, pb.LinksClient)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		c, client := start(t)
		defer c.Close()
		test(t, c, client)
	})
}

// mustCreate creates a link, by default to longURL.
func mustCreate(t *testing.T, client pb.LinksClient, req *pb.CreateRequest) *pb.Link {
	t.Helper()
	if req.LongUrl == "" {
		req.LongUrl = longURL
	}

	l, err := client.Create(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// withIdempotencyKey returns a context whose requests carry the given idempotency key.
func withIdempotencyKey(ctx context.Context, key string) context.Context {
	return metadata.NewIncomingContext(ctx, metadata.Pairs(options.HeaderKey, key))
}

func totalLinks(t *testing.T, client pb.LinksClient) int {
	t.Helper()
	resp, err := client.Search(t.Context(), &pb.SearchRequest{PageSize: 1})
	if err != nil {
		t.Fatal(err)
	}
	return int(resp.GetTotal())
}

func TestCodeCollisionsAreRedrawnIdempotently(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		const n = 200 // of about 1,100 codes in the shard, so that many draws collide
		body, _ := proto.Marshal(&pb.CreateRequest{LongUrl: longURL, CodeLength: 2})
		f := &corepb.PackedFrame{Client: []byte("0123456789abcdef"), Shard: 1, Seq: 1}
		for range n {
			f.Ops = append(f.Ops, servetest.Packed(&corepb.Op{Type: 6, Method: frameCreate, Request: body})...)
		}

		first, second := c.Frames(f)[0], c.Frames(f)[0]
		codes := make(map[string]bool)
		for i, r := range first.Results {
			var l pb.Link
			if err := proto.Unmarshal(r.Response, &l); err != nil || len(l.ShortCode) != 2 || !proto.Equal(r, second.Results[i]) {
				t.Fatalf("link %d: got %v and then %v, want the same link twice", i, r, second.Results[i])
			}
			codes[l.ShortCode] = true
		}

		if total := totalLinks(t, client); len(codes) != n || total != n {
			t.Errorf("got %d codes and %d links, want %d", len(codes), total, n)
		}
	})
}

func TestReuseReturnsOnlyInterchangeableLink(t *testing.T) {
	inCluster(t, func(t *testing.T, _ *servetest.Cluster, client pb.LinksClient) {
		mustCreate(t, client, &pb.CreateRequest{Alias: "first", UserId: "ann"})
		for name, tt := range map[string]struct {
			req  *pb.CreateRequest
			same bool
		}{
			"another title":  {&pb.CreateRequest{UserId: "ann", Title: "x", RedirectStatus: 302}, true},
			"the same alias": {&pb.CreateRequest{UserId: "ann", Alias: "first"}, true},
			"another owner":  {&pb.CreateRequest{UserId: "bob"}, false},
			"a password":     {&pb.CreateRequest{UserId: "ann", Password: "x"}, false},
			"a click limit":  {&pb.CreateRequest{UserId: "ann", MaxClicks: new(uint32(1))}, false},
			"a campaign":     {&pb.CreateRequest{UserId: "ann", Utm: &pb.UTM{Source: "x"}}, false},
		} {
			tt.req.Reuse = true
			if l := mustCreate(t, client, tt.req); (l.ShortCode == "first") != tt.same {
				t.Errorf("%s: got code %s, first link expected: %v", name, l.ShortCode, tt.same)
			}
		}

		c := &pb.UpdateRequest{ShortCode: "first", LongUrl: new("https://example.org/")}
		if _, err := client.Update(t.Context(), c); err != nil {
			t.Fatal(err)
		}

		if l := mustCreate(t, client, &pb.CreateRequest{UserId: "ann", Reuse: true}); l.LongUrl != longURL {
			t.Errorf("after the first link was changed: got target %s, want %s", l.LongUrl, longURL)
		}
	})
}

func TestConcurrentRequestsWithReuseCreateOneLink(t *testing.T) {
	inCluster(t, func(t *testing.T, _ *servetest.Cluster, client pb.LinksClient) {
		var all sync.WaitGroup
		for range 50 {
			all.Go(func() {
				if _, err := client.Create(t.Context(), &pb.CreateRequest{LongUrl: longURL, Reuse: true}); err != nil {
					t.Error(err)
				}
			})
		}
		all.Wait()

		if n := totalLinks(t, client); n != 1 {
			t.Errorf("got %d links, want 1", n)
		}
	})
}

func TestCreateBatchReportsPerLinkResultsAndIsIdempotent(t *testing.T) {
	inCluster(t, func(t *testing.T, _ *servetest.Cluster, client pb.LinksClient) {
		req := &pb.CreateBatchRequest{Links: []*pb.CreateRequest{
			{LongUrl: longURL}, {LongUrl: "ftp://x"}, {LongUrl: longURL, Alias: "twice"}, {LongUrl: longURL, Alias: "twice"},
			{LongUrl: longURL, Alias: "é/1", Imported: &pb.Imported{}}, {LongUrl: longURL, Alias: "api/1", Imported: &pb.Imported{}},
		}}

		first, err := client.CreateBatch(withIdempotencyKey(t.Context(), "k"), proto.CloneOf(req))
		if err != nil {
			t.Fatal(err)
		}

		for i, want := range []string{"", "INVALID", "", "CONFLICT", "", "INVALID"} {
			if r := first.Results[i]; r.Error.GetReason() != want || (r.ShortCode == "") == (want == "") {
				t.Errorf("link %d: got %v, want error %q", i, r, want)
			}
		}

		second, err := client.CreateBatch(withIdempotencyKey(t.Context(), "k"), req)
		if n := totalLinks(t, client); !proto.Equal(first, second) || n != 3 {
			t.Errorf("retry: got %v, error %v and %d links; want %v and 3 links", second, err, n, first)
		}
	})
}

func TestCreateBatchReusesLinksFromAllShards(t *testing.T) {
	inCluster(t, func(t *testing.T, _ *servetest.Cluster, client pb.LinksClient) {
		var old []*pb.Link
		for i := range 600 {
			old = append(old, mustCreate(t, client, &pb.CreateRequest{UserId: fmt.Sprint(i)}))
		}

		for _, step := range []int{1, 150} { // terms are close together in the index, or far apart
			req := new(pb.CreateBatchRequest)
			for i := 0; i <= len(old); i += step { // the last link is new
				req.Links = append(req.Links, &pb.CreateRequest{LongUrl: old[0].LongUrl, UserId: fmt.Sprint(i), Reuse: true})
			}

			resp, err := client.CreateBatch(t.Context(), req)
			if n := totalLinks(t, client); err != nil || resp.Failed > 0 || n != 601 {
				t.Fatalf("got error %v, %d failures and %d links, want 601 links", err, resp.GetFailed(), n)
			}

			for i := 0; i < len(old); i += step {
				if got := resp.Results[i/step].ShortCode; got != old[i].ShortCode {
					t.Errorf("link %d: got %s, want %s", i, got, old[i].ShortCode)
				}
			}
		}
	})
}

func TestOnlyExportReturnsPasswordHash(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		l := mustCreate(t, client, &pb.CreateRequest{Alias: "docs", Password: "secret", UserId: "ann"})
		if !l.HasPassword || l.Private != nil {
			t.Errorf("got %v, want has_password and nothing private", l)
		}

		for path, want := range map[string]bool{"links/docs": false, "links": false, "users/ann/links": false, "links:export": true} {
			code, respBody := c.REST("GET", "/api/v1/"+path, "")
			if text := fmt.Sprint(respBody); code != http.StatusOK || strings.Contains(text, "$2a$") != want || strings.Contains(text, "secret") {
				t.Errorf("%s: got %d %s, want a hash: %v", path, code, text, want)
			}
		}
	})
}

func TestRetriedCreateReusesSameLink(t *testing.T) {
	inCluster(t, func(t *testing.T, _ *servetest.Cluster, client pb.LinksClient) {
		for _, key := range []string{"creates", "finds"} {
			first, err := client.Create(withIdempotencyKey(t.Context(), key), &pb.CreateRequest{LongUrl: longURL, Reuse: true})
			if err != nil {
				t.Fatal(err)
			}

			time.Sleep(time.Second)
			mustCreate(t, client, &pb.CreateRequest{}) // a newer link to the same target

			again, err := client.Create(withIdempotencyKey(t.Context(), key), &pb.CreateRequest{LongUrl: longURL, Reuse: true})
			if again.GetShortCode() != first.ShortCode {
				t.Errorf("key %s: got %q and error %v, want %q", key, again.GetShortCode(), err, first.ShortCode)
			}
		}

		if got := totalLinks(t, client); got != 3 {
			t.Errorf("got %d links, want 3", got)
		}
	})
}
