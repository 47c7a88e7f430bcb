package policy_test

import (
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
)

// The test also checks that all limits whose scope includes the client are routed to the client's shard.
func TestEachSubjectHasItsOwnCounter(t *testing.T) {
	s := newSource(t)
	for _, scope := range []string{"client", "ip", "client+ip"} {
		name := "by-" + strings.ReplaceAll(scope, "+", "-")
		s.put(name, func(p *catalog.Policy) { p.Scope = scope })
		s.assign(catalog.Assign{Policy: name, Clients: []string{"*"}})
	}

	r := resolver(t, s)
	type location struct {
		routing string
		key     limits.Key
	}

	locations := make(map[string]location) // by policy and values
	for _, req := range []policy.Request{{Client: "a", IP: "1"}, {Client: "a", IP: "2"}, {Client: "b", IP: "1"}, {Client: "a1"}, {IP: "1"}, {Client: "a", IP: "1"}} {
		matches, err := r.Resolve(nil, &req, atStart)
		if err != nil {
			t.Fatal(err)
		}

		for _, m := range matches {
			desc := m.Policy.Name
			if strings.Contains(m.Policy.Scope, "client") {
				desc += " client=" + req.Client
			}
			if strings.Contains(m.Policy.Scope, "ip") {
				desc += " ip=" + req.IP
			}

			got := location{m.RoutingKey, m.Limit.Key}
			if prev, seen := locations[desc]; seen && prev != got {
				t.Errorf("%s: got routing key and counter key %v, want %v as before", desc, got, prev)
			}

			locations[desc] = got
			if strings.Contains(m.Policy.Scope, "client") && m.RoutingKey != "client:"+req.Client {
				t.Errorf("%s: got routing key %q, want that of the client", desc, m.RoutingKey)
			}
		}
	}

	keys := make(map[limits.Key]string)
	for desc, at := range locations {
		if other, taken := keys[at.key]; taken {
			t.Errorf("%s and %s share a counter", desc, other)
		}
		keys[at.key] = desc
	}

	if len(keys) != 8 { // clients a, b, a1; addresses 1, 2; pairs a-1, a-2, b-1
		t.Errorf("got %d counters, want 8: %v", len(keys), slices.Sorted(maps.Values(keys)))
	}
}

// If fields outside the scope affected routing, a client could use its quota once with and once without a client id.
func TestCounterRoutingIgnoresFieldsOutsideScope(t *testing.T) {
	s := newSource(t)
	s.put("p", func(p *catalog.Policy) { p.Scope = "ip+resource" })
	s.assign(catalog.Assign{Policy: "p", Clients: []string{"*"}})

	r := resolver(t, s)
	route := func(client string) string {
		matches, err := r.Resolve(nil, &policy.Request{Client: client, IP: "192.0.2.1", Resource: "/login"}, atStart)
		if err != nil || len(matches) != 1 {
			t.Fatalf("%d limits, %v", len(matches), err)
		}
		return matches[0].RoutingKey
	}
	if with, without := route("a"), route(""); with != without {
		t.Errorf("got routing key %q with a client and %q without", with, without)
	}
}
