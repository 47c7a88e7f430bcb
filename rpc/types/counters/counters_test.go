package counters_test

import (
	"fmt"
	"net/url"
	"slices"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	machine "github.com/holdfastdb/holdfast/fsm/types/counters"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/counters"
)

func startCluster(t *testing.T) *servetest.Cluster {
	c := servetest.New(t, nil, counters.Type)
	t.Cleanup(c.Close)
	return c
}

const basePath = "/api/v1/counters"

func TestJSONPreservesInt64Precision(t *testing.T) {
	c := startCluster(t)
	for _, value := range []string{"9223372036854775807", "-9223372036854775808", "9007199254740993", "0"} {
		for _, sent := range []string{value, `"` + value + `"`} {
			c.REST("PUT", basePath+"/n", `{"value": `+sent+`}`)
			if _, got := c.REST("GET", basePath+"/n", ""); got["value"] != value {
				t.Errorf("GET after setting %s = %v, want the same value", sent, got)
			}
		}
	}
}

func TestKeysInPathsMayContainSlashes(t *testing.T) {
	c := startCluster(t)
	for _, key := range []string{"a/b/c", "user:42", "a/add", "add", "a b?#%", "größe", strings.Repeat("k", 512)} {
		escaped := url.PathEscape(key)
		for i, path := range []string{escaped, strings.ReplaceAll(escaped, "%2F", "/")} {
			if status, got := c.REST("POST", basePath+"/"+path+"/add", ""); got["value"] != fmt.Sprint(i+1) {
				t.Errorf("add to %s: got %d %v, want %d", path, status, got, i+1)
			}
			if _, got := c.REST("GET", basePath+"/"+path, ""); got["key"] != key {
				t.Errorf("get %s: got %v, want the key %q", path, got, key)
			}
		}
	}

	for _, key := range []string{"/a", "a/", "a//b", "a/../b"} { // these keys survive path cleaning only if their slashes are escaped
		c.REST("POST", basePath+"/"+url.PathEscape(key)+"/add", "")
		if _, got := c.REST("GET", basePath+"/"+url.PathEscape(key), ""); got["key"] != key || got["value"] != "1" {
			t.Errorf("get %s: got %v, want the value 1", key, got)
		}
	}
}

func TestInvalidRequestsReturnDetailAndStoreNothing(t *testing.T) {
	c := startCluster(t)
	for request, wantDetail := range map[string]string{
		`POST /k/add {"ttl": -1}`:                       "ttl is -1",
		`POST /k/add {"ttl": 1e18}`:                     "ttl is",
		`POST /k/add {"min": 2, "max": 1}`:              "min is 2",
		`POST /k/add {"delta": 1.5}`:                    "delta",
		`POST /k/add {"delta": 9223372036854775808}`:    "delta",
		`POST /k/add {"key": "other"}`:                  "in the path",
		`POST /k/add?delta=5 {}`:                        "unknown query parameter",
		`POST /a%0Ab/add {}`:                            "control character",
		`POST /` + strings.Repeat("k", 513) + `/add {}`: "513 bytes",
		`PUT /k {}`:                                                    "value is required",
		`PUT /k {"value": 1, "ttl": -1}`:                               "ttl is -1",
		`PUT /k {"value": 1, "if_absent": null}`:                       "if_absent is null",
		`PUT /k {"value": 1, "if_absent": true, "if_value": 0}`:        "either",
		`PUT /k {"value": 1, "keep_ttl": true, "ttl": 1}`:              "contradicts",
		`PUT /k {"value": 1, "expires_at": "0001-01-01T00:00:00Z"}`:    "1970",
		`POST /k/add {"ttl": 1, "expires_at": "2100-01-01T00:00:00Z"}`: "either",
		`POST /k/add {"expires_at": null}`:                             "expires_at is null",
		`POST /k/expire {}`:                                            "exactly one",
		`POST /k/expire {"ttl": 1, "persist": true}`:                   "exactly one",
		`DELETE  `:                  "prefix is required",
		`DELETE ?prefix= `:          "prefix",
		`POST /k//add {}`:           "escape the whole name",
		`DELETE /shop/../k `:        "escape the whole name",
		`DELETE /k {"if_value": 9}`: "takes no body",
		`DELETE / `:                 "key is required",
		`GET ?page_token=*** `:      "page_token",
		`GET ?page_size=1001 `:      "maximum",
	} {
		parts := strings.SplitN(request, " ", 3)
		status, got := c.REST(parts[0], basePath+parts[1], parts[2])
		if status != 400 || !strings.Contains(fmt.Sprint(got["detail"]), wantDetail) {
			t.Errorf("%.60s: got %d %v, want 400 with %q: the service must check each request", request, status, got, wantDetail)
		}
	}

	if _, got := c.REST("GET", basePath, ""); len(got["counters"].([]any)) != 0 {
		t.Errorf("got %v, want no counters", got)
	}
}

func TestListPaginatesReadableKeysInOrder(t *testing.T) {
	names := rapid.StringMatching(`[ab/é]{1,3}`)
	c := startCluster(t)
	var all []string
	for i := range 60 {
		key := names.Example(i)
		if _, err := pb.NewCountersClient(c.Conn).Add(t.Context(), &pb.AddRequest{Key: key}); err != nil {
			t.Fatal(err)
		}
		all = append(all, key)
	}

	slices.Sort(all)
	all = slices.Compact(all)
	c.SplitAll()

	rapid.Check(t, func(rt *rapid.T) {
		grants := rapid.SliceOfN(rapid.StringMatching(`read:counters:([ab/é]{1,2}|[ab/é]{0,2}\*)`), 1, 4).Draw(rt, "grants")
		caller := servetest.Principal(t, "ann", grants...)
		req := &pb.ListRequest{Prefix: rapid.StringMatching(`[ab/é]{0,2}`).Draw(rt, "prefix"), PageSize: rapid.Uint32Range(1, 9).Draw(rt, "size")}
		want := slices.DeleteFunc(slices.Clone(all), func(key string) bool {
			return !strings.HasPrefix(key, req.Prefix) || !caller.May(access.Read, counters.Area, key)
		})

		var got []string
		for {
			page, err := pb.NewCountersClient(c.As(caller).Conn).List(t.Context(), req)
			if err != nil {
				rt.Fatal(err)
			}

			for _, counter := range page.Counters {
				got = append(got, counter.Key)
			}

			if req.PageToken = page.NextPageToken; req.PageToken == "" {
				break
			}
			if len(page.Counters) != int(req.PageSize) || len(got) >= len(want) {
				rt.Fatalf("got a page of %d with a token after %d of %d keys, want full pages and no empty one", len(page.Counters), len(got), len(want))
			}
		}

		if !slices.Equal(got, want) {
			rt.Fatalf("got %q, want %q", got, want)
		}
	})
}

func TestConditionalHeadersOfWritesAreRejected(t *testing.T) {
	c := startCluster(t)
	for _, header := range []string{"If-None-Match", "If-Match", "If-Unmodified-Since"} {
		for _, method := range []string{"PUT", "DELETE"} {
			code, got := c.REST(method, basePath+"/stock", `{"value": 50}`, header, "*")
			if code != 400 || !strings.Contains(fmt.Sprint(got["detail"]), header) {
				t.Errorf("%s with %s: got %d %v, want 400", method, header, code, got)
			}
		}

		if code, got := c.REST("GET", basePath+"/stock", "", header, "*"); code != 200 || got["value"] != "0" {
			t.Errorf("GET with %s: got %d %v, want the value 0", header, code, got)
		}
	}
}

func TestNewFieldsWaitForAllMembers(t *testing.T) {
	c := startCluster(t)
	older := *c.Topology()
	older.Nodes = slices.Clone(older.Nodes)
	older.Nodes[0].Level = machine.ExpiryLevel - 1
	c.SetTopology(&older)

	for request, want := range map[string]int{
		`POST /k/add {"ttl": 60}`:                                   200,
		`PUT /k {"value": 1, "expires_at": null}`:                   200,
		`POST :batchGet {"keys": ["k"]}`:                            200,
		`DELETE ?prefix=k `:                                         200,
		`POST /k/add {"expires_at": "2100-01-01T00:00:00Z"}`:        503,
		`PUT /k {"value": 1, "expires_at": "2100-01-01T00:00:00Z"}`: 503,
		`PUT /k {"value": 1, "keep_ttl": true}`:                     503,
		`PUT /k {"value": 1, "if_absent": true}`:                    503,
		`POST /k/expire {"ttl": 60}`:                                503,
	} {
		parts := strings.SplitN(request, " ", 3)
		if code, got := c.REST(parts[0], basePath+parts[1], parts[2]); code != want {
			t.Errorf("%s: got %d %v, want %d", request, code, got, want)
		}
	}
}

func TestBatchGetKeepsTheOrderAndSkipsInvalidKeys(t *testing.T) {
	c := startCluster(t)
	c.REST("PUT", basePath+"/shop/a", `{"value": 7}`)
	tenant := c.As(servetest.Principal(t, "ann", "read:counters:shop/*"))
	client := pb.NewCountersClient(tenant.Conn)

	resp, err := client.BatchGet(t.Context(), &pb.BatchGetRequest{Keys: []string{"shop/b", "shop/a", "", "shop/\t", "shop/a"}})
	var got []string
	for _, counter := range resp.GetCounters() {
		got = append(got, fmt.Sprint(counter.Key, "=", counter.Value))
	}
	if want := []string{"shop/b=0", "shop/a=7", "=0", "=0", "shop/a=7"}; err != nil || !slices.Equal(got, want) {
		t.Errorf("got %q, %v, want %q", got, err, want)
	}

	for want, keys := range map[codes.Code][]string{
		codes.OK:               nil,
		codes.PermissionDenied: {"shop/a", "other"},
		codes.InvalidArgument:  slices.Repeat([]string{"shop/a"}, 1001),
	} {
		if _, err := client.BatchGet(t.Context(), &pb.BatchGetRequest{Keys: keys}); status.Code(err) != want {
			t.Errorf("%d keys: got %v, want %v", len(keys), err, want)
		}
	}
}

func TestDeletePrefixDeletesAllPagesAndNothingElse(t *testing.T) {
	const count = 1100
	c := startCluster(t)
	keys := []string{"shop/a", "shop/a0", "shop/b"}
	for i := range count {
		keys = append(keys, fmt.Sprint("shop/a/", i))
	}
	for _, key := range keys {
		if _, err := pb.NewCountersClient(c.Conn).Add(t.Context(), &pb.AddRequest{Key: key}); err != nil {
			t.Fatal(err)
		}
	}

	client := pb.NewCountersClient(c.As(servetest.Principal(t, "ann", "write:counters:shop/a/*", "read:counters")).Conn)
	if _, err := client.DeletePrefix(t.Context(), &pb.DeletePrefixRequest{Prefix: "shop/a"}); status.Code(err) != codes.PermissionDenied {
		t.Errorf("a prefix that is wider than the grant: got %v, want a denial", err)
	}

	resp, err := client.DeletePrefix(t.Context(), &pb.DeletePrefixRequest{Prefix: "shop/a/"})
	if err != nil || resp.Deleted != count || resp.NextPageToken != "" {
		t.Errorf("got %v, %v, want %d deleted counters", resp, err, count)
	}
	if left, err := client.List(t.Context(), &pb.ListRequest{}); len(left.GetCounters()) != 3 {
		t.Errorf("got %v, %v, want the three other counters", left, err)
	}
}
