package limits

import (
	"context"
	"encoding/base64"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
	"github.com/holdfastdb/holdfast/rpc/types/limits/top"
)

// This file enforces tenant namespaces on counters. Access to a counter is authorized by its client's name or, if the policy does
// not count by client, by the policy's name.

// namesOf returns the names on which the authenticated client has the given role.
func namesOf(ctx context.Context, role access.Role) tenant.Names {
	return tenant.From(ctx, role, access.Limits)
}

// resetNames returns the names that a Reset request must be authorized for.
func resetNames(req *pb.LimitResetRequest) []string { return tenant.NonEmpty(req.ClientId) }

// planFor allocates a plan, and fills and authorizes it with planAuthorized.
func (l *service) planFor(granted tenant.Names, req *pb.CheckRequest, fill func(*plan, *pb.CheckRequest) error) (*plan, error) {
	p := &plan{}
	return p, l.planAuthorized(granted, p, req, fill)
}

// planAuthorized calls fill to plan a request into p. It returns a permission error unless granted covers the request's client,
// its policies and all its counters. It fails instead of skipping the counters that are not covered, because that would silently
// disable their limits.
func (l *service) planAuthorized(granted tenant.Names, p *plan, req *pb.CheckRequest, fill func(*plan, *pb.CheckRequest) error) error {
	if granted.All() {
		return fill(p, req)
	}
	if client := req.GetClientId(); client != "" && !granted.Has(client) {
		return granted.Allow(client)
	}

	for _, name := range req.GetPolicies() {
		if number, isID := catalog.ParsePolicyID(name); isID && !l.coversPolicy(granted, number) {
			return errNoPolicy(name)
		} else if !isID && !granted.Has(name) {
			return granted.Allow(name)
		}
	}

	if err := fill(p, req); err != nil {
		return err
	}

	for i := range p.matches {
		counted := len(p.parts) > 0 || !blocks(&p.matches[i])
		if matched := p.matches[i].Policy; counted && !policy.CountsByClient(matched) && !granted.Has(matched.Name) {
			return granted.Allow(matched.Name)
		}
	}

	p.forTenant = true
	return nil
}

// coversPolicy reports whether the policy with the given number exists and granted covers its name.
func (l *service) coversPolicy(granted tenant.Names, number uint32) bool {
	p := l.resolver.Policy(number)
	return p != nil && granted.Has(p.Name)
}

// token returns the reservation_id or release_token for the holds of a plan. Anyone can compute counter keys and guess hold ids, so a
// tenant's token also lists the names of its counters, each after a dot. A key is the hash of its counter's name, so the
// names prove which client the keys belong to.
func (p *plan) token(kind tokenKind, holds []hold) string {
	token := encodeToken(kind, holds)
	if token == "" || !p.forTenant {
		return token
	}

	b := []byte(token)
	for i := range p.matches {
		m := &p.matches[i]
		if slices.ContainsFunc(holds, func(h hold) bool { return slices.Contains(h.keys, m.Limit.Key) }) {
			b = base64.RawURLEncoding.AppendEncode(append(b, '.'), p.request.CounterName(m.Policy))
		}
	}
	return string(b)
}

// holdsOf decodes a token into its holds. It returns a permission error unless granted covers all the token's counters.
func (l *service) holdsOf(granted tenant.Names, kind tokenKind, token string) ([]hold, error) {
	parts := strings.SplitN(token, ".", 1+limits.MaxLimits)
	holds, err := decodeToken(kind, parts[0])
	if err != nil || granted.All() {
		return holds, err
	}

	proven := make(map[limits.Key]bool)
	for _, text := range parts[1:] {
		name, err := base64.RawURLEncoding.DecodeString(text)
		if err != nil {
			return nil, errToken
		}
		key, number, client := policy.ParseCounter(name)
		proven[key] = granted.Has(client) || (client == "" && l.coversPolicy(granted, number))
	}

	for _, h := range holds {
		if slices.ContainsFunc(h.keys, func(k limits.Key) bool { return !proven[k] }) {
			return nil, granted.Allow("*")
		}
	}
	return holds, nil
}

// ownDenials filters a report of the top denials down to the counters that the client may see.
func (l *service) ownDenials(granted tenant.Names, all top.Report) top.Report {
	if granted.All() {
		return all
	}

	r := top.Report{Error: all.Error}
	for _, row := range all.Rows {
		if l.coversDenialRow(granted, row.Key) {
			r.Rows = append(r.Rows, row)
			r.Total.Denied += row.Denied
			r.Total.Shadow += row.Shadow
		}
	}
	return r
}

// coversDenialRow reports whether granted covers the counter that a row of the top denials describes.
func (l *service) coversDenialRow(granted tenant.Names, k top.Key) bool {
	switch p := l.resolver.PolicyByName(k.Policy); {
	case k.Domain != "":
		return granted.Has(k.Domain)
	case p == nil:
		return false
	case !policy.CountsByClient(p):
		return granted.Has(p.Name)
	case strings.Count(k.Client, " ") == strings.Count(p.Scope, "+"): // no value has a space
		client, _, _ := strings.Cut(k.Client, " ")
		return granted.Has(client)
	}

	// A value contains a space, so only the beginning of the client's name is known.
	clientPrefix, _, _ := strings.Cut(k.Client, " ")
	return granted.Covers(clientPrefix)
}
