package policy

import (
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// An assignment names the request field that it is compared with, so that a user who chooses the client ID "eu" does not get the
// assignment of the region "eu". That field is the client or, if the policy does not count by client, a value that it counts by. In a
// policy that counts by ip, a name that is an address or a network is always compared with the request's IP address.

// Values of an assignment's field in the API. The others are "region" and "resource".
const (
	FieldClient = "client"
	FieldAPIKey = "api_key"
	// FieldAny stands for all of a policy's Fields, but for the client only if the assignment relaxes no limit. It is stored as an
	// empty field.
	FieldAny = "any"
)

// Fields returns the request fields that an assignment to p can name. The first is the default, and the last is FieldClient.
func Fields(p *catalog.Policy) []string {
	if CountsByClient(p) {
		return []string{FieldClient}
	}

	fields := slices.DeleteFunc(strings.Split(p.Scope, "+"), func(field string) bool { return field == "ip" })
	return append(fields, FieldClient)
}

// IsNetwork reports whether p compares a name with the request's IP address.
func IsNetwork(p *catalog.Policy, name string) bool {
	if !CountsByIP(p) {
		return false
	}
	_, ok := check.ParseNetwork(name)
	return ok
}

// FieldOf returns the field of an assignment to p as the API shows it. That is "" if the name can have only one meaning.
func FieldOf(p *catalog.Policy, a *catalog.Assignment) string {
	onlyClients := len(Fields(p)) == 1
	switch {
	case a.Client == catalog.Everyone, IsNetwork(p, a.Client):
		return ""
	case a.Field == "" && (!onlyClients || catalog.IsKeyHash(a.Client)):
		return FieldAny
	case a.Field == FieldClient && onlyClients:
		return ""
	}
	return a.Field
}

// CanonicalName returns the canonical name under which a policy stores an address or a network. Other names are unchanged.
func CanonicalName(p *catalog.Policy, name string) string {
	switch network, ok := check.ParseNetwork(name); {
	case !ok || !CountsByIP(p):
		return name
	case network.IsSingleIP():
		return network.Addr().String()
	default:
		return network.String()
	}
}

// StoredName returns the name under which p stores a value of a field: the hash if the value may be an API key, and otherwise the
// CanonicalName.
func StoredName(p *catalog.Policy, field, name string) string {
	mayBeKey := field == FieldAPIKey || (field == FieldAny && p.AcceptsAPIKeys())
	if !mayBeKey || name == catalog.Everyone || catalog.IsKeyHash(name) || IsNetwork(p, name) {
		return CanonicalName(p, name)
	}
	return catalog.KeyHash(name)
}
