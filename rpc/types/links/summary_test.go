package links

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/fsm/catalog"
)

func TestSummarizeAggregatesAllPages(t *testing.T) {
	c, client := start(t)
	defer c.Close()

	const n = walkPageSize + 100
	req := new(pb.CreateBatchRequest)
	for i := range uint32(n) {
		req.Links = append(req.Links, &pb.CreateRequest{
			Alias: fmt.Sprint("code", i), LongUrl: longURL, Tags: []string{"all", fmt.Sprint("rest", i%2)}, Imported: &pb.Imported{Clicks: i},
		})
	}

	if resp, err := client.CreateBatch(t.Context(), req); err != nil || resp.Failed > 0 {
		t.Fatal(resp.GetFailed(), err)
	}

	all := new(pb.Summary)
	for req := (&pb.SearchRequest{PageSize: 2}); all.Links == 0 || req.PageToken != ""; {
		page, err := client.Summarize(t.Context(), req)
		if err != nil {
			t.Fatal(err)
		}
		all.Add(page, 2)
		req.PageToken = page.NextPageToken
	}

	const sum = n * (n - 1) / 2
	if all.Links != n || all.Clicks != sum || len(all.Domains) != 1 || all.Domains[0].Clicks != sum {
		t.Errorf("got %d links, %d clicks and %v, want %d and %d in one domain", all.Links, all.Clicks, all.Domains, n, sum)
	}

	if top := all.MostVisited; len(top) != 2 || top[0].ShortCode != fmt.Sprint("code", n-1) || top[1].Clicks != n-2 {
		t.Errorf("got %v, want the last two links", top)
	}
	if tags := all.Tags; len(tags) != 3 || tags[0].Clicks != sum || tags[1].Name != "rest1" || tags[2].Links != n/2 {
		t.Errorf("got %v, want all, rest1 and rest0", tags)
	}
}

func TestMalformedBatchItemFailsOnlyThatItem(t *testing.T) {
	c, _ := start(t)
	defer c.Close()

	const good = `"long_url": "https://example.net/"`
	for _, path := range []string{"links:check", "links:batch"} {
		if code, _ := follow(c, "/docs"); code != 404 {
			t.Fatalf("before %s: got %d, want no link", path, code)
		}
		_, resp := c.REST("POST", "/api/v1/"+path, `{"links": [{"alias": "docs", `+good+`}, {"expires_at": "2030-01-01", `+good+`}, {"pasword": "x", `+good+`}, 7]}`)
		if results := fmt.Sprint(resp["results"]); resp["succeeded"] != 1.0 || resp["failed"] != 3.0 || !strings.Contains(results, "expires_at") || !strings.Contains(results, "pasword") {
			t.Errorf("%s: got %v, want one link and three errors that mention their fields", path, resp)
		}
	}
}

func TestShortURLIsIdenticalOnAllNodes(t *testing.T) {
	c, _ := start(t)
	defer c.Close()

	topology := *c.InitialTopology
	topology.Nodes = []catalog.Node{{ID: "a", HTTP: "a.example:7480", State: catalog.Active}, {ID: "b", HTTP: "b.example:7481", State: catalog.Active}}
	c.SetTopology(&topology)
	c.REST("POST", "/api/v1/links", `{"long_url": "https://example.net/", "alias": "docs"}`)

	for host, want := range map[string]string{"b.example:7481": "a.example:7480", "localhost:7480": "a.example:7480", "proxy.example": "proxy.example"} {
		if _, resp := c.REST("GET", "/api/v1/links/docs", "", "X-Forwarded-Host", host); resp["short_url"] != "http://"+want+"/docs" {
			t.Errorf("request to host %s: got %v, want the host %s", host, resp["short_url"], want)
		}
	}
}
