package links

import (
	"fmt"
	"net/http"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// titleAt returns the title of the link with a code, or "none".
func titleAt(t *testing.T, client pb.LinksClient, code string) string {
	t.Helper()
	l, err := client.Resolve(t.Context(), &pb.ResolveRequest{ShortCode: code})
	if serve.KindOf(err) == serve.NotFound {
		return "none"
	}
	if err != nil {
		t.Fatal(err)
	}
	return l.Title
}

func TestRenamedLinkResolvesOnlyByNewCode(t *testing.T) {
	inCluster(t, func(t *testing.T, _ *servetest.Cluster, client pb.LinksClient) {
		mustCreate(t, client, &pb.CreateRequest{Alias: "one", Title: "mine"})
		from := "one"
		for i, to := range []string{"two", "three", "one", "two"} {
			for range 2 { // the retry must succeed although the old code is gone
				if l, err := client.Update(withIdempotencyKey(t.Context(), fmt.Sprint(i)), &pb.UpdateRequest{ShortCode: from, Alias: &to}); l.GetShortCode() != to {
					t.Fatalf("rename %s to %s: got %v and error %v", from, to, l, err)
				}
			}

			if old, now := titleAt(t, client, from), titleAt(t, client, to); old != "none" || now != "mine" {
				t.Errorf("got %q under %s and %q under %s, want none and mine", old, from, now, to)
			}
			if _, err := client.Create(t.Context(), &pb.CreateRequest{Alias: to, LongUrl: longURL}); serve.KindOf(err) != serve.Conflict {
				t.Errorf("create %s: got error %v, want a conflict", to, err)
			}
			from = to
		}

		mustCreate(t, client, &pb.CreateRequest{Alias: "one", Title: "other"})
		if _, err := client.Delete(t.Context(), &pb.DeleteRequest{ShortCode: "two"}); err != nil {
			t.Fatal(err)
		}

		if one, two := titleAt(t, client, "one"), titleAt(t, client, "two"); one != "other" || two != "none" || totalLinks(t, client) != 1 {
			t.Errorf("after the deletion: got %q and %q, want other and none", one, two)
		}
	})
}

func TestInterruptedRenameLeavesNewCodeFree(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		mustCreate(t, client, &pb.CreateRequest{Alias: "old", Title: "mine"})
		code := "new"
		for c.ShardForKey(code) == c.ShardForKey("old") {
			code += "x"
		}

		c.ShardForKey(code).Fault = servetest.ResponseLost // the pointer is stored, but the node aborts the rename
		if _, err := client.Update(t.Context(), &pb.UpdateRequest{ShortCode: "old", Alias: &code}); err == nil {
			t.Fatal("the rename was not interrupted")
		}

		if old, now := titleAt(t, client, "old"), titleAt(t, client, code); old != "mine" || now != "none" {
			t.Errorf("got %q under the old code and %q under the new one, want mine and none", old, now)
		}

		mustCreate(t, client, &pb.CreateRequest{Alias: code})
	})
}

func TestNullAndEmptyListsClearFields(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		c.REST("POST", "/api/v1/link-domains", `{"name": "go.example"}`)
		plain := mustCreate(t, client, &pb.CreateRequest{Alias: "docs", Domain: "go.example"})
		for step, body := range []string{
			`{"tags": ["a"], "max_clicks": 3, "title": "t", "password": "x", "utm": {"term": "x"}, "user_id": "ann",
				"rules": [{"device": "ios", "long_url": "https://a.example"}], "expires_at": "2100-01-01T00:00:00Z"}`,
			`{"tags": [], "maxClicks": null, "title": null, "password": null, "utm": null, "user_id": null, "rules": null, "expires_at": null}`,
		} {
			if code, respBody := c.REST("PATCH", "/api/v1/links/docs?domain=go.example", body); code != http.StatusOK {
				t.Fatalf("got %d %v", code, respBody)
			}
			l, err := client.Resolve(t.Context(), &pb.ResolveRequest{ShortCode: "docs", Domain: "Go.Example"})
			if proto.Equal(l, plain) != (step == 1) {
				t.Errorf("after %s: got %v and error %v", body, l, err)
			}
		}
	})
}

func TestUpdateDoesNotLiftTakedown(t *testing.T) {
	inCluster(t, func(t *testing.T, c *servetest.Cluster, client pb.LinksClient) {
		mustCreate(t, client, &pb.CreateRequest{Alias: "docs"})
		for _, tt := range []struct {
			method, path, body string
			want               int
		}{
			{"POST", "/takedown", "", 410},
			{"PATCH", "", `{"active": true}`, 410},
			{"PATCH", "", `{"alias": "aside"}`, 410},
			{"POST", "/takedown", `{"lift": true}`, 302},
		} {
			c.REST(tt.method, "/api/v1/links/docs"+tt.path, tt.body)
			if code, _ := follow(c, "/docs"); code != tt.want {
				t.Errorf("after %s %s %s: got status %d, want %d", tt.method, tt.path, tt.body, code, tt.want)
			}
		}
	})
}

func TestEraseUserDeletesExactlyThatUsersLinks(t *testing.T) {
	inCluster(t, func(t *testing.T, _ *servetest.Cluster, client pb.LinksClient) {
		const n = 700 // enough that a shard needs several erase commands
		for range n {
			mustCreate(t, client, &pb.CreateRequest{UserId: "ann"})
		}

		mustCreate(t, client, &pb.CreateRequest{UserId: "anna"})
		resp, err := client.EraseUser(t.Context(), &pb.EraseUserRequest{UserId: "ann"})
		if left := totalLinks(t, client); resp.GetDeleted() != n || resp.GetMore() || left != 1 {
			t.Errorf("got %v, error %v and %d links left; want %d deleted and 1 left", resp, err, left, n)
		}
	})
}
