package links

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func TestSearchListsEachMatchOnceNewestFirst(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		c.REST("POST", "/api/v1/link-domains", `{"name": "go.example"}`)
		c.REST("POST", "/api/v1/link-domains", `{"name": "s.example", "default": true}`)

		const n = 90
		var made []*timestamppb.Timestamp
		for i := range n {
			req := &pb.CreateRequest{
				Alias: fmt.Sprint("link", i), UserId: fmt.Sprint("user", i%3), Tags: []string{fmt.Sprint("tag", i%5), "all", "all"},
				Domain: []string{"", "go.example"}[i%2], Title: fmt.Sprint("Übung ", i%7),
			}

			for range 3 { // large links make shards stop before their page is full
				req.Rules = append(req.Rules, &pb.Rule{Device: "ios", LongUrl: longURL + strings.Repeat("x", 8000)})
			}

			made = append(made, mustCreate(t, client, req).CreatedAt)
			time.Sleep(time.Millisecond)
		}

		for _, tt := range []struct {
			req     *pb.SearchRequest
			match   func(i int) bool
			counted bool
		}{
			{&pb.SearchRequest{}, func(int) bool { return true }, true},
			{&pb.SearchRequest{Tag: []string{"all"}}, func(int) bool { return true }, true},
			{&pb.SearchRequest{UserId: "user1"}, func(i int) bool { return i%3 == 1 }, true},
			{&pb.SearchRequest{UserId: "user"}, func(int) bool { return false }, true},
			{&pb.SearchRequest{Domain: "s.example"}, func(i int) bool { return i%2 == 0 }, true},
			{&pb.SearchRequest{UserId: "user0", Tag: []string{"all", "tag0"}, Domain: "go.example"}, func(i int) bool { return i%30 == 15 }, false},
			{&pb.SearchRequest{Text: "üBUNG 3"}, func(i int) bool { return i%7 == 3 }, false},
			{&pb.SearchRequest{CreatedAfter: made[10], CreatedBefore: made[40]}, func(i int) bool { return i >= 10 && i < 40 }, false},
		} {
			var want []string
			for i := n - 1; i >= 0; i-- {
				if tt.match(i) {
					want = append(want, fmt.Sprint("link", i))
				}
			}

			for _, tt.req.PageSize = range []uint32{7, 1000} {
				var got []string
				for more := true; more; more = tt.req.PageToken != "" {
					page, err := client.Search(t.Context(), tt.req)
					if err != nil {
						t.Fatal(err)
					}
					if (page.Total != nil) != tt.counted || (tt.counted && int(*page.Total) != len(want)) || len(page.Links) > int(tt.req.PageSize) {
						t.Errorf("%v: got a page of %d with total %d, want total %d (total expected: %v)", tt.req, len(page.Links), page.GetTotal(), len(want), tt.counted)
					}

					for _, l := range page.Links {
						got = append(got, l.ShortCode)
					}
					tt.req.PageToken = page.NextPageToken
				}

				if !slices.Equal(got, want) {
					t.Errorf("%v: got %v, want %v", tt.req, got, want)
				}
			}
		}
	})
}

func TestSearchMatchesNonCanonicalURLs(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		c.REST("POST", "/api/v1/link-domains", `{"name": "go.example"}`)
		c.REST("POST", "/api/v1/link-domains", `{"name": "s.example", "default": true}`)

		long := "https://a.test/" + strings.Repeat("é", maxTextBytes)
		for _, req := range []*pb.CreateRequest{
			{Alias: "city", LongUrl: "https://münchen.test/my file"},
			{Alias: "wiki", LongUrl: "https://a.test/5%/Москва%4"},
			{Alias: "long", LongUrl: long, Domain: "go.example"},
			{Alias: "rule", Domain: "go.example", Rules: []*pb.Rule{{Device: "ios", LongUrl: "https://evil.test/"}}},
		} {
			mustCreate(t, client, req)
		}

		for text, want := range map[string]string{
			"5%/москва%4": "wiki", "%d0%9c": "wiki", "my file": "city", "München": "city", "evil.test": "rule",
			"https://münchen.test:443/my file": "city", long: "long", long + "x": "", "/evil.test/x": "",
			"s.example": "city wiki", "GO.example": "long rule",
			"https://s.example/wiki?from=mail": "wiki", "http://go.example/rule/": "rule", "go.example/wiki": "",
		} {
			page, err := client.Search(t.Context(), &pb.SearchRequest{Text: text})
			var got []string
			for _, l := range page.GetLinks() {
				got = append(got, l.ShortCode)
			}

			if slices.Sort(got); err != nil || strings.Join(got, " ") != want {
				t.Errorf("%q: got %v and error %v, want %q", text, got, err, want)
			}
		}

		_, err := client.Search(t.Context(), &pb.SearchRequest{Text: strings.Repeat("x", maxTextBytes+1)})
		if err == nil || !strings.Contains(err.Error(), "at most 128") {
			t.Errorf("long text: got error %v, want one that mentions the limit", err)
		}
	})
}

func TestPageTokenDoesNotLeakOtherTenantsCodes(t *testing.T) {
	link := func(code string, second int64) *pb.Link {
		return &pb.Link{ShortCode: code, CreatedAt: &timestamppb.Timestamp{Seconds: second}}
	}

	scan := &pb.Scan{Owners: []string{"shop/*"}, After: links.Position(link("secret", 5))}
	for _, own := range []*pb.Link{link("own", 6), link("own", 5)} {
		got := nextCursor(scan, []*pb.Link{own})
		if bytes.Contains(got, []byte("secret")) || !links.IsPosition(got) {
			t.Errorf("got %q, want a position without the code secret", got)
		}
		if bytes.Compare(got, links.Position(own)) < 0 || bytes.Compare(got, scan.After) > 0 {
			t.Errorf("got %q, want a position from %q to %q", got, links.Position(own), scan.After)
		}
	}
}
