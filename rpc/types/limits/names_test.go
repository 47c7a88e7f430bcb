package limits

import (
	"bytes"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

// wantNotStored verifies that no key or value in the catalog contains text.
func (s restClient) wantNotStored(text string) {
	s.t.Helper()
	view := s.CatalogView()
	defer view.Close()

	it, err := view.Iter([]byte{0}, []byte{0xff})
	if err != nil {
		s.t.Fatal(err)
	}
	defer it.Close()

	for it.Next() {
		if bytes.Contains(it.Key(), []byte(text)) || bytes.Contains(it.Value(), []byte(text)) {
			s.t.Fatalf("the catalog has %q under the key %q: %s", text, it.Key(), it.Value())
		}
	}
}

// changeAsOlderNode assigns or unassigns names as a node below catalog.FieldsLevel does. Assigned names are unlimited.
func (s restClient) changeAsOlderNode(op uint8, policy string, names ...string) {
	s.t.Helper()
	if _, err := s.Catalog(s.t.Context(), catalog.Call(op, catalog.Assign{Policy: policy, Clients: names, Unlimited: true})); err != nil {
		s.t.Fatal(err)
	}
}

func TestAssignedAPIKeyIsStoredAndShownAsHash(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("p", "api_key", "")
	s.assign("p", "*", "")
	s.assign("p", "secret-1", unlimitedField)
	applied := s.must("POST", "policies:apply", `{"policies":[{"name":"q","scope":"api_key","rate_limit":1,"time_window":1,"clients":[{"client_id":"secret-2"}]}]}`)
	s.wantNotStored("secret")

	hash := catalog.KeyHash("secret-1")
	shown := fmt.Sprint(applied, s.must("GET", "policies/p/clients", ""), s.must("GET", "policies/p/history", ""))
	if strings.Contains(shown, "secret") || !strings.Contains(shown, hash) {
		t.Errorf("got %s, want only hashes", shown)
	}

	s.wantAllowed(2, `"api_key":"secret-1"`)
	s.wantAllowed(1, fmt.Sprintf(`"api_key":%q,"client_id":%[1]q`, hash))

	s.assign("p", hash, blockedField)
	s.wantAllowed(0, `"api_key":"secret-1"`)

	s.must("POST", "policies/p/clients:unassign", `{"client_ids":["secret-1"]}`)
	s.wantAllowed(1, `"api_key":"secret-1"`)
	s.wantNotStored("secret")
}

func TestAPIKeysOfOlderLevelAreHashedAndKeepTheirEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newRESTClient(t)
		go (&policies{node: s.Cluster}).hashPlainKeys(t.Context(), serve.CatalogGroup, nil)

		s.createPolicy("p", "api_key+ip", "")
		s.createPolicy("deleted", "api_key", "")
		s.createPolicy("clients", "client", "")
		s.assign("p", "*", "")
		s.changeAsOlderNode(catalog.OpAssign, "p", "secret-gone", "secret-key", "secret-client", "secret-reassigned", "10.0.0.0/8")
		s.changeAsOlderNode(catalog.OpUnassign, "p", "secret-gone")
		s.changeAsOlderNode(catalog.OpAssign, "deleted", "secret-deleted")
		s.changeAsOlderNode(catalog.OpAssign, "clients", "ann")
		s.must("DELETE", "policies/deleted", "")
		s.assign("p", "secret-reassigned", blockedField)

		time.Sleep(3 * hashingInterval)
		s.wantNotStored("secret")
		s.wantAllowed(2, `"ip":"192.0.2.1","api_key":"secret-key"`)
		s.wantAllowed(1, `"ip":"192.0.2.1","api_key":"a","client_id":"secret-client"`)
		s.wantAllowed(2, `"ip":"10.0.0.1","api_key":"b"`)
		s.wantAllowed(0, `"ip":"192.0.2.1","api_key":"secret-reassigned"`)
		s.wantAllowed(1, `"ip":"192.0.2.1","api_key":"secret-gone"`)

		if list := s.must("GET", "policies/p/clients", ""); list["total"] != 5.0 || !strings.Contains(fmt.Sprint(list), "field:any") {
			t.Errorf("got %v, want 5 assignments, some with the field any", list)
		}
		if list := fmt.Sprint(s.must("GET", "policies/clients/clients", "")); !strings.Contains(list, "ann") {
			t.Errorf("got %s, want ann", list)
		}
	})
}

func TestAssignmentWithFieldReplacesHashedOneOfUnknownField(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("p", "api_key+region", "")
	s.assign("p", "*", "")
	s.changeAsOlderNode(catalog.OpAssign, "p", catalog.KeyHash("eu"), catalog.KeyHash("ann"))

	s.must("PUT", "policies/p/clients", `{"client_ids":["eu"],"field":"region","unlimited":true}`)
	s.wantAllowed(2, `"api_key":"a","region":"eu"`)
	s.wantAllowed(1, `"api_key":"b","region":"us","client_id":"eu"`)

	s.must("PUT", "policies/p/clients", `{"client_ids":["ann"],"field":"client","blocked":true}`)
	s.wantAllowed(0, `"api_key":"c","region":"us","client_id":"ann"`)

	if list := s.must("GET", "policies/p/clients", ""); list["total"] != 3.0 {
		t.Errorf("got %v, want 3 assignments", list)
	}
}

func TestTenantManagesItsKeysByHash(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("shop/p", "api_key", "")
	shop := s.As(servetest.Principal(t, "shop", "admin:limits:shop/*"))

	for _, step := range []struct {
		method, path, name string
		want               int
	}{
		{"PUT", "clients", "shop/key", http.StatusOK},
		{"PUT", "clients", catalog.KeyHash("shop/key"), http.StatusOK},
		{"PUT", "clients", catalog.KeyHash("bank/key"), http.StatusForbidden},
		{"POST", "clients:unassign", catalog.KeyHash("shop/key"), http.StatusOK},
	} {
		if status, resp := shop.REST(step.method, "/api/v1/policies/p1/"+step.path, `{"client_ids":["`+step.name+`"]}`); status != step.want {
			t.Errorf("%+v: got %d %v", step, status, resp)
		}
	}
}

func TestKeyCannotBeAssignedToMorePoliciesThanACheckEnforces(t *testing.T) {
	s := newRESTClient(t)
	for i := range limits.MaxLimits {
		s.createPolicy(fmt.Sprint("each-", i), "api_key", "")
		s.assign(fmt.Sprint("each-", i), "secret", "")
	}

	s.createPolicy("last", "api_key", "")
	status, resp := s.REST("PUT", "/api/v1/policies/last/clients", `{"client_ids":["secret"]}`)
	if status != http.StatusConflict || strings.Contains(fmt.Sprint(resp), "secret") {
		t.Errorf("got %d %v, want 409 without the key", status, resp)
	}
}

func TestGrantThatMatchesHashesDoesNotCoverTheirKeys(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("key-p", "client", "")
	tenant := s.As(servetest.Principal(t, "tenant", "admin:limits:key-*"))

	body := fmt.Sprintf(`{"client_ids":[%q],"field":"any","blocked":true}`, catalog.KeyHash("ann"))
	if status, resp := tenant.REST("PUT", "/api/v1/policies/key-p/clients", body); status != http.StatusForbidden {
		t.Errorf("got %d %v, want 403", status, resp)
	}
}

func TestAssignmentOfUnknownFieldOnlyRestrictsClientOfThatName(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("p", "region", "")
	s.assign("p", "*", "")
	s.must("POST", "policies", `{"name":"premium","scope":"region","rate_limit":9,"time_window":1,"priority":1}`)
	s.assign("p", "eu", `,"field":"any"`+unlimitedField)
	s.assign("p", "us", `,"field":"any","override_rate_limit":9`)
	s.assign("premium", "asia", `,"field":"any"`)
	s.assign("p", "mallory", `,"field":"any"`+blockedField)

	for _, name := range []string{"eu", "us", "asia"} {
		s.wantAllowed(2, fmt.Sprintf(`"region":%q`, name))
		s.wantAllowed(1, fmt.Sprintf(`"region":"not-%s","client_id":%[1]q`, name))
	}
	s.wantAllowed(0, `"region":"other","client_id":"mallory"`)
}

func TestAddressDoesNotBecomeClientWhenScopeChanges(t *testing.T) {
	s := newRESTClient(t)
	s.createPolicy("p", "ip", "")
	s.assign("p", "*", "")
	s.assign("p", "203.0.113.7", unlimitedField)
	s.changeAsOlderNode(catalog.OpAssign, "p", "2001:db8::1", "ann")

	s.must("PATCH", "policies/p", `{"scope":"client"}`)
	s.wantAllowed(1, `"client_id":"203.0.113.7"`)
	s.wantAllowed(1, `"client_id":"2001:db8::1"`)
	s.wantAllowed(2, `"client_id":"ann"`)

	s.must("PATCH", "policies/p", `{"scope":"ip"}`)
	s.wantAllowed(2, `"ip":"203.0.113.7"`)
}

func TestAPIKeysAreHashedInPolicyThatNoLongerCountsByThem(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := newRESTClient(t)
		s.createPolicy("p", "api_key", "")
		s.assign("p", "*", "")
		s.changeAsOlderNode(catalog.OpAssign, "p", "secret-1", "secret-2")
		s.must("PATCH", "policies/p", `{"scope":"client"}`)
		s.changeAsOlderNode(catalog.OpAssign, "p", "ann")

		go (&policies{node: s.Cluster}).hashPlainKeys(t.Context(), serve.CatalogGroup, nil)
		time.Sleep(3 * hashingInterval)
		s.wantNotStored("secret")
		s.wantAllowed(2, `"client_id":"secret-2"`)
		if list := fmt.Sprint(s.must("GET", "policies/p/clients", "")); !strings.Contains(list, "ann") {
			t.Errorf("got %s, want ann", list)
		}
	})
}
