package tenant_test

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/holdfastdb/holdfast/fsm/security/pattern"
	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// caller sends REST requests. A response must not mention otherTenant unless the request does.
type caller struct {
	t           *testing.T
	cluster     *servetest.Cluster
	principal   *access.Principal
	otherTenant string
}

// withTenants runs a test with the admins of shop/* and bank/*, and the admin of everything.
func withTenants(t *testing.T, test func(shop, bank, root caller)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, all.Types...)
		defer c.Close()
		synctest.Wait()
		test(caller{t, c, servetest.Principal(t, "shop", "admin:*:shop/*"), "bank"},
			caller{t, c, servetest.Principal(t, "bank", "admin:*:bank/*"), "shop"},
			caller{t, c, servetest.Principal(t, "root", "admin"), ""})
	})
}

func (c caller) withGrants(grants ...string) caller {
	c.principal = servetest.Principal(c.t, c.principal.Person, grants...)
	return c
}

// want sends a request such as "GET queues {}", and checks the status and that the response, encoded as compact JSON, contains each of
// parts.
func (c caller) want(status int, request string, parts ...string) map[string]any {
	c.t.Helper()
	method, rest, _ := strings.Cut(request, " ")

	path, body, _ := strings.Cut(rest, " ")
	if path[0] != '/' {
		path = "/api/v1/" + path
	}

	got, resp := c.cluster.As(c.principal).REST(method, path, body)
	text, _ := json.Marshal(resp)
	if got != status {
		c.t.Errorf("%s: got %d %s, want %d", request, got, text, status)
	}
	if strings.Contains(string(text), c.otherTenant) && !strings.Contains(request, c.otherTenant) {
		c.t.Errorf("%s: got %s, want nothing about %s", request, text, c.otherTenant)
	}

	for _, part := range parts {
		if !strings.Contains(string(text), part) {
			c.t.Errorf("%s: got %s, want %s in it", request, text, part)
		}
	}
	return resp
}

// field returns a field of the response to a request that must succeed.
func (c caller) field(name, request string) string {
	c.t.Helper()
	return fmt.Sprint(c.want(200, request)[name])
}

// wantEach checks the status of several requests.
func (c caller) wantEach(status int, requests ...string) {
	c.t.Helper()
	for _, request := range requests {
		c.want(status, request)
	}
}

// wantIsolated checks that each request succeeds when "@" is replaced with "shop", and is denied when it is replaced with "bank".
func (c caller) wantIsolated(requests ...string) {
	c.t.Helper()
	for _, request := range requests {
		c.want(403, strings.ReplaceAll(request, "@", "bank"))
		c.want(200, strings.ReplaceAll(request, "@", "shop"))
	}
}

func TestPatternsMatchSameNamesAsGrants(t *testing.T) {
	for _, grants := range []string{"", "read", "admin", "write:flags", "write:links:ann admin:*:shop/* read:links:bank/*"} {
		own := tenant.Of(servetest.Principal(t, "x", strings.Fields(grants)...), access.Write, access.Links)
		for _, name := range []string{"", "*", "ann", "anna", "shop", "shop/", "shop/a", "bank/a"} {
			if got, want := pattern.Allows(own.Patterns(), name), own.Has(name); got != want {
				t.Errorf("%q with %q: got %t, want %t", name, grants, got, want)
			}
		}
	}
}
