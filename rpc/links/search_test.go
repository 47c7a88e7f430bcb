package links

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/rpc/pb/links"
	"github.com/holdfastdb/holdfast/rpc/servetest"
)

func TestSearchListsEachMatchOnceNewestFirst(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		c.REST("POST", "/api/v1/link-domains", `{"name": "go.example"}`)
		c.REST("POST", "/api/v1/link-domains", `{"name": "s.example", "default": true}`)
		const n = 90
		var made []*timestamppb.Timestamp
		for i := range n {
			q := &pb.CreateRequest{
				Alias: fmt.Sprint("link", i), UserId: fmt.Sprint("user", i%3), Tags: []string{fmt.Sprint("tag", i%5), "all", "all"},
				Domain: []string{"", "go.example"}[i%2], Title: fmt.Sprint("Übung ", i%7),
			}
			for range 3 { // large links make shards stop before their page is full
				q.Rules = append(q.Rules, &pb.Rule{Device: "ios", LongUrl: longURL + strings.Repeat("x", 8000)})
			}
			made = append(made, mustCreate(t, client, q).CreatedAt)
			time.Sleep(time.Millisecond)
		}
		for _, tt := range []struct {
			q       *pb.SearchRequest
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
			for _, tt.q.PageSize = range []uint32{7, 1000} {
				var got []string
				for more := true; more; more = tt.q.PageToken != "" {
					page, err := client.Search(t.Context(), tt.q)
					if err != nil {
						t.Fatal(err)
					}
					if (page.Total != nil) != tt.counted || tt.counted && int(*page.Total) != len(want) || len(page.Links) > int(tt.q.PageSize) {
						t.Errorf("%v: got a page of %d with total %d, want total %d: %v", tt.q, len(page.Links), page.GetTotal(), len(want), tt.counted)
					}
					for _, l := range page.Links {
						got = append(got, l.ShortCode)
					}
					tt.q.PageToken = page.NextPageToken
				}
				if !slices.Equal(got, want) {
					t.Errorf("%v: got %v, want %v", tt.q, got, want)
				}
			}
		}
	})
}
