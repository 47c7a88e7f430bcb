package kv

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/kv"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

func withCluster(t *testing.T, test func(*testing.T, *servetest.Cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, Type)
		defer c.Close()
		test(t, c)
	})
}

func TestLongestKeysAndValuesCanBeSetComparedAndListed(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		prefix := pb.FormatKey(15, strings.Repeat("\xff", pb.MaxKeyBytes-1))
		value := base64.StdEncoding.EncodeToString([]byte(strings.Repeat("\xfe", pb.MaxValueBytes)))

		for _, last := range []string{"a", "b"} {
			for _, body := range []string{`{"binary_value": %q}`, `{"binary_value": %q, "if_binary_value": %[1]q}`} {
				if _, resp := c.REST("PUT", "/api/v1/kv/"+prefix+last, fmt.Sprintf(body, value)); resp["applied"] != true {
					t.Fatalf("PUT: got %.200v, want applied", resp)
				}
			}
		}

		list := "/api/v1/kv?page_size=1&prefix=" + url.QueryEscape(prefix)
		_, first := c.REST("GET", list, "")
		_, second := c.REST("GET", fmt.Sprint(list, "&page_token=", first["next_page_token"]), "")
		if got := fmt.Sprint(second["entries"]); !strings.Contains(got, prefix+"b") || !strings.Contains(got, value) {
			t.Errorf("the second page is %.200v, want the second entry", second)
		}
	})
}

func TestEmptyValueIsNotAMissingOne(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		for _, step := range [][4]string{
			{"PUT", `{"value": "x", "if_value": ""}`, "applied", "false"},
			{"PUT", `{"binary_value": ""}`, "applied", "true"},
			{"GET", ``, "value", ""},
			{"PUT", `{"value": "x", "if_binary_value": ""}`, "applied", "true"},
			{"PUT", `{"value": "y", "if_value": ""}`, "applied", "false"},
		} {
			if _, resp := c.REST(step[0], "/api/v1/kv/a", step[1]); fmt.Sprint(resp[step[2]]) != step[3] {
				t.Errorf("%s %s: got %v, want %s = %q", step[0], step[1], resp, step[2], step[3])
			}
		}
	})
}

func TestContradictoryRequestsAreRejected(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		for _, req := range [][3]string{
			{"PUT", "a", `{}`},
			{"PUT", "a", `{"value": "", "binary_value": ""}`},
			{"PUT", "a", `{"value": "", "if_absent": true, "if_value": ""}`},
			{"PUT", "a", `{"value": "", "ttl": 1, "keep_ttl": true}`},
			{"PUT", "a", `{"value": "", "ttl": -1}`},
			{"PUT", "a", `{"value": "", "expires_at": "0001-01-01T00:00:00Z"}`},
			{"POST", "a/expire", `{"expires_at": "1970-01-01T00:00:00Z"}`},
			{"PUT", "@0/a", `{"value": ""}`},
			{"POST", "a/expire", `{}`},
			{"POST", "a/expire", `{"ttl": 1, "persist": true}`},
		} {
			if status, resp := c.REST(req[0], "/api/v1/kv/"+req[1], req[2]); status != http.StatusBadRequest {
				t.Errorf("%v: got %d %v, want 400", req, status, resp)
			}
		}
	})
}

func TestQuotaRejectsOnlyGrowthAndIsFreedByExpiry(t *testing.T) {
	withCluster(t, func(t *testing.T, c *servetest.Cluster) {
		expect := func(key, body string, want int) {
			t.Helper()
			if status, resp := c.REST("PUT", "/api/v1/kv"+key, body); status != want {
				t.Errorf("PUT %s %s: got %d %v, want %d", key, body, status, resp, want)
			}
			synctest.Wait()
		}

		expect(":quota", `{"quota_bytes": 100}`, http.StatusOK)
		expect("/a", `{"value": "1"}`, http.StatusOK)
		expect("/b", `{"value": "1"}`, http.StatusTooManyRequests)
		expect(":quota", `{"quota_bytes": 1}`, http.StatusOK)
		expect("/a", `{"value": "2", "ttl": 10}`, http.StatusOK)
		expect("/a", `{"value": "22"}`, http.StatusTooManyRequests)
		expect(":quota", `{"quota_bytes": 100}`, http.StatusOK)

		time.Sleep(time.Minute)
		c.ShardForKey("a").SweepUntil(servetest.Now())
		time.Sleep(time.Minute)
		expect("/b", `{"value": "1"}`, http.StatusOK)
	})
}
