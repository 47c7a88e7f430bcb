package links

import (
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm/types/links"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

const longURL = "https://example.net/a?b=c"

func start(t *testing.T) (*servetest.Cluster, pb.LinksClient) {
	t.Helper()
	c := servetest.New(t, nil, Type)
	return c, pb.NewLinksClient(c.Conn)
}

// follow requests a path and returns the status and the target of the redirect.
func follow(c *servetest.Cluster, path string) (code int, location string) {
	w := httptest.NewRecorder()
	c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
	return w.Code, w.Header().Get("Location")
}

func TestCodeRedirectsUntilLinkExpires(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, client := start(t)
		defer c.Close()

		if _, err := client.Create(t.Context(), &pb.CreateRequest{Alias: "docs", LongUrl: longURL, ExpiresAt: timestamppb.New(time.Now().Add(time.Minute))}); err != nil {
			t.Fatal(err)
		}
		if code, to := follow(c, "/docs"); code != http.StatusFound || to != longURL {
			t.Errorf("before the link expires: got %d to %q, want 302 to %q", code, to, longURL)
		}
		if code, to := follow(c, "/docs/"); code != http.StatusFound || to != longURL {
			t.Errorf("with a trailing slash: got %d to %q, want 302 to the target", code, to)
		}

		time.Sleep(time.Minute)
		if code, to := follow(c, "/docs"); code != http.StatusGone || to != "" {
			t.Errorf("after the link expired: got %d to %q, want 410", code, to)
		}

		if _, err := client.Delete(t.Context(), &pb.DeleteRequest{ShortCode: "docs"}); err != nil {
			t.Fatal(err)
		}
		if code, to := follow(c, "/docs"); code != http.StatusNotFound || to != "" {
			t.Errorf("after the link was deleted: got %d to %q, want 404", code, to)
		}
	})
}

func TestRESTCreateUpdateGetDelete(t *testing.T) {
	c, _ := start(t)
	defer c.Close()

	for _, tt := range []struct {
		method, path, body string
		status             int
		field              string
		want               any
	}{
		{"POST", "/api/v1/links", `{"long_url": "https://example.net/", "alias": "docs"}`, 200, "short_url", "http://example.com/docs"}, // httptest uses this host
		{"POST", "/api/v1/links", `{"long_url": "https://example.org/", "alias": "docs"}`, 409, "reason", "CONFLICT"},
		{"PATCH", "/api/v1/links/docs", `{"long_url": "https://example.org/"}`, 200, "long_url", "https://example.org/"},
		{"GET", "/api/v1/links/docs", "", 200, "long_url", "https://example.org/"},
		{"HEAD", "/api/v1/links/docs", "", 200, "long_url", "https://example.org/"}, // the connection leaves out the body
		{"PUT", "/api/v1/links", "", 405, "reason", "NOT_FOUND"},
		{"DELETE", "/api/v1/links/docs", "", 200, "", nil},
		{"GET", "/api/v1/links/docs", "", 404, "reason", "NOT_FOUND"},
	} {
		code, respBody := c.REST(tt.method, tt.path, tt.body)
		if code != tt.status || respBody[tt.field] != tt.want {
			t.Errorf("%s %s %s: got %d %v, want %d with %s %v", tt.method, tt.path, tt.body, code, respBody, tt.status, tt.field, tt.want)
		}
	}
}

func TestShortURLHasForwardedScheme(t *testing.T) {
	c, _ := start(t)
	defer c.Close()

	c.REST("POST", "/api/v1/links", `{"long_url": "https://example.net/", "alias": "docs"}`)
	for _, tt := range []struct{ proto, host, want string }{
		{"", "", "http://example.com/docs"},
		{"http", "", "http://example.com/docs"},
		{"https", "", "https://example.com/docs"},
		{"HTTPS", "", "https://example.com/docs"},
		{"https, http", "go.example, inner:7480", "https://go.example/docs"},
		{"http, https", "go.example:8080", "http://go.example:8080/docs"},
		{"javascript", "", "http://example.com/docs"},
	} {
		_, respBody := c.REST("GET", "/api/v1/links/docs", "", "X-Forwarded-Proto", tt.proto, "X-Forwarded-Host", tt.host)
		if respBody["short_url"] != tt.want {
			t.Errorf("X-Forwarded-Proto %q, X-Forwarded-Host %q: got %v, want %s", tt.proto, tt.host, respBody["short_url"], tt.want)
		}
	}
}

func TestLinksWithoutAliasGetRandomCode(t *testing.T) {
	c, client := start(t)
	defer c.Close()

	seen := make(map[string]bool)
	for range 100 {
		l, err := client.Create(t.Context(), &pb.CreateRequest{LongUrl: longURL})
		if err != nil || len(l.ShortCode) != 7 || seen[l.ShortCode] {
			t.Fatalf("Create = %v, %v; want a new code of 7 characters", l, err)
		}
		seen[l.ShortCode] = true
	}

	key := func(name string) context.Context {
		return metadata.NewIncomingContext(t.Context(), metadata.Pairs(options.HeaderKey, name))
	}

	first, err := client.Create(key("one"), &pb.CreateRequest{LongUrl: longURL})
	if err != nil {
		t.Fatal(err)
	}

	for name, same := range map[string]bool{"one": true, "two": false} {
		if l, err := client.Create(key(name), &pb.CreateRequest{LongUrl: longURL}); err != nil || (l.ShortCode == first.ShortCode) != same {
			t.Errorf("with key %s: got %v, error %v; want the first code %s: %v", name, l, err, first.ShortCode, same)
		}
	}
}

// An idempotency key is remembered for a day. After that it can be reused for a different request.
func TestIdempotencyKeyExpiresAfterOneDay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, client := start(t)
		defer c.Close()

		ctx := metadata.NewIncomingContext(t.Context(), metadata.Pairs(options.HeaderKey, "one"))
		other := &pb.CreateRequest{LongUrl: "https://example.org/"}
		if _, err := client.Create(ctx, &pb.CreateRequest{LongUrl: longURL}); err != nil {
			t.Fatal(err)
		}

		if _, err := client.Create(ctx, other); serve.KindOf(err) != serve.Conflict {
			t.Errorf("different request with the same key: got %v, want a conflict", err)
		}

		time.Sleep(25 * time.Hour)
		if l, err := client.Create(ctx, other); err != nil || l.LongUrl != other.LongUrl {
			t.Errorf("another request with the key a day later: got %v, %v; want a new link", l, err)
		}
	})
}

func TestInvalidRequestsAreRejected(t *testing.T) {
	c, client := start(t)
	defer c.Close()

	outOfRange := &timestamppb.Timestamp{Seconds: 1 << 60}
	for name, req := range map[string]*pb.CreateRequest{
		"no URL":              {},
		"a script":            {LongUrl: "javascript:alert(1)"},
		"no host":             {LongUrl: "https://?path"},
		"a control character": {LongUrl: "https://example.net/\x01"},
		"a short alias":       {LongUrl: longURL, Alias: "ab"},
		"a path as alias":     {LongUrl: longURL, Alias: "a/b/c"},
		"a path of the node":  {LongUrl: longURL, Alias: "metrics"},
		"no time":             {LongUrl: longURL, ExpiresAt: outOfRange},
	} {
		if l, err := client.Create(t.Context(), req); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: got %v, error %v; want INVALID", name, l, err)
		}
	}

	for name, req := range map[string]*pb.UpdateRequest{
		"nothing to change":        {},
		"a script":                 {LongUrl: proto.String("javascript:alert(1)")},
		"expires_at and permanent": {ExpiresAt: timestamppb.Now(), Permanent: true},
		"invalid expires_at":       {ExpiresAt: outOfRange},
	} {
		req.ShortCode = "docs"
		if l, err := client.Update(t.Context(), req); status.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: got %v, error %v; want INVALID", name, l, err)
		}
	}

	if n := c.ShardForKey("").CommandCount(links.OpInsert); n != 0 {
		t.Errorf("%d commands reached a shard", n)
	}

	for name, code := range map[string]string{"a long code": strings.Repeat("x", 513), "a code with a NUL": "a\x00b", "not UTF-8": "\xff"} {
		_, updateErr := client.Update(t.Context(), &pb.UpdateRequest{ShortCode: code, Permanent: true})
		_, deleteErr := client.Delete(t.Context(), &pb.DeleteRequest{ShortCode: code})
		_, resolveErr := client.Resolve(t.Context(), &pb.ResolveRequest{ShortCode: code})
		for _, err := range []error{updateErr, deleteErr, resolveErr} {
			if status.Code(err) != codes.InvalidArgument {
				t.Errorf("%s: got error %v, want INVALID", name, err)
			}
		}
	}
}

// An invalid code must be rejected before it reaches a shard, where every replica would store it in the log. The error must not echo a
// long code, because the message would be too large for gRPC.
func TestInvalidCodesReachNoShard(t *testing.T) {
	c, client := start(t)
	defer c.Close()

	for name, code := range map[string]string{"a long code": strings.Repeat("c", 1000), "a huge code": strings.Repeat("\x00", 1<<20), "a code that is not UTF-8": "\xff"} {
		entries := c.ShardForKey(code).Entries
		_, deleteErr := client.Delete(t.Context(), &pb.DeleteRequest{ShortCode: code})
		_, resolveErr := client.Resolve(t.Context(), &pb.ResolveRequest{ShortCode: code})
		for _, err := range []error{deleteErr, resolveErr} {
			if status.Code(err) != codes.InvalidArgument || len(err.Error()) > 200 {
				t.Errorf("%s: got error %.200v, want a short INVALID", name, err)
			}
		}

		if n := c.ShardForKey(code).Entries - entries; n != 0 {
			t.Errorf("%s: %d commands reached the shard", name, n)
		}
	}
}

// An HTTP cache may store a 404 or 410 that has no Cache-Control header, and would serve it after the link was created or
// extended.
func TestResponsesHaveCacheControlNoStore(t *testing.T) {
	c, client := start(t)
	defer c.Close()

	for _, req := range []*pb.CreateRequest{{Alias: "docs", LongUrl: longURL}, {Alias: "old", LongUrl: longURL, ExpiresAt: timestamppb.Now()}} {
		if _, err := client.Create(t.Context(), req); err != nil {
			t.Fatal(err)
		}
	}

	for path, status := range map[string]int{
		"/docs": http.StatusFound, "/old": http.StatusGone, "/none": http.StatusNotFound, "/api/v1/links/docs": http.StatusOK, "/api/v1/links/none": http.StatusNotFound,
	} {
		w := httptest.NewRecorder()
		c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
		if got := w.Header().Get("Cache-Control"); w.Code != status || got != "no-store" {
			t.Errorf("%s: %d with Cache-Control %q, want %d with no-store", path, w.Code, got, status)
		}
	}
}

func TestMalformedBodyReturnsDescriptiveError(t *testing.T) {
	c, _ := start(t)
	defer c.Close()

	c.REST("POST", "/api/v1/links", `{"long_url": "https://example.net/", "alias": "docs", "expires_at": "2100-01-01T00:00:00+02:00"}`)
	for _, tt := range []struct{ method, path, body, says string }{
		{"PATCH", "/api/v1/links/docs", `{"long_url": "https://example.org/", "active": null}`, "cannot be cleared or null"},
		{"POST", "/api/v1/links", `{"long_url": "https://example.org/", "expires_at": "2100-01-01T00:00:00"}`, "time with its zone"},
		{"POST", "/api/v1/links", `long_url=https://example.org`, "not JSON"},
	} {
		if code, respBody := c.REST(tt.method, tt.path, tt.body); code != http.StatusBadRequest || !strings.Contains(respBody["detail"].(string), tt.says) {
			t.Errorf("%s %s: %d %v, want %q", tt.method, tt.body, code, respBody, tt.says)
		}
	}

	if _, l := c.REST("GET", "/api/v1/links/docs", ""); l["long_url"] != "https://example.net/" || l["expires_at"] != "2099-12-31T22:00:00Z" {
		t.Errorf("a rejected request changed the link: %v", l)
	}
}

func TestWrongMethodReturnsAllowHeader(t *testing.T) {
	c, _ := start(t)
	defer c.Close()

	for _, tt := range []struct{ method, path, allow string }{
		{"PUT", "/api/v1/links", "GET, HEAD, POST"},
		{"PUT", "/api/v1/links/docs", "DELETE, GET, HEAD, PATCH"},
		{"OPTIONS", "/api/v1/links/a%2Fb", "DELETE, GET, HEAD, PATCH"},
	} {
		w := httptest.NewRecorder()
		c.Server.HTTP.ServeHTTP(w, httptest.NewRequest(tt.method, tt.path, nil))
		if got := w.Header().Get("Allow"); w.Code != http.StatusMethodNotAllowed || got != tt.allow {
			t.Errorf("%s %s: %d with Allow %q, want 405 with %q", tt.method, tt.path, w.Code, got, tt.allow)
		}
	}
}
