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

// For access control, a counter is named after its client, or after its policy if its scope has no client.

func namesOf(ctx context.Context, role access.Role) tenant.Names {
	return tenant.From(ctx, role, access.Limits)
}

func resetNames(q *pb.LimitResetRequest) []string { return tenant.Given(q.ClientId) }

// planFor is like planWithin, for a new plan.
func (l *service) planFor(own tenant.Names, q *pb.CheckRequest, fill func(*plan, *pb.CheckRequest) error) (*plan, error) {
	p := &plan{}
	return p, l.planWithin(own, p, q, fill)
}

// planWithin plans a request with fill. It denies the request unless own covers its client, its policies and all its
// counters. Skipping the counters that own does not cover would silently disable limits.
func (l *service) planWithin(own tenant.Names, p *plan, q *pb.CheckRequest, fill func(*plan, *pb.CheckRequest) error) error {
	if own.All() {
		return fill(p, q)
	}
	if client := q.GetClientId(); client != "" && !own.Has(client) {
		return own.Allow(client)
	}

	for _, name := range q.GetPolicies() {
		if number, isID := catalog.ParsePolicyID(name); isID && !l.hasPolicy(own, number) {
			return errNoPolicy(name)
		} else if !isID && !own.Has(name) {
			return own.Allow(name)
		}
	}

	if err := fill(p, q); err != nil {
		return err
	}

	for i := range p.matches {
		counted := len(p.parts) > 0 || !blocks(&p.matches[i])
		if of := p.matches[i].Policy; counted && !policy.CountsClients(of) && !own.Has(of.Name) {
			return own.Allow(of.Name)
		}
	}

	p.ofTenant = true
	return nil
}

func (l *service) hasPolicy(own tenant.Names, number uint32) bool {
	p := l.resolver.Policy(number)
	return p != nil && own.Has(p.Name)
}

// token returns the token for the holds of a plan. Anyone can compute keys and guess ids, so a tenant's token also lists
// the names of its counters, each after a dot. The names prove whom the keys belong to.
func (p *plan) token(kind tokenKind, holds []hold) string {
	p.addHomes(holds)
	token := encodeToken(kind, holds)
	if token == "" || !p.ofTenant {
		return token
	}

	b := []byte(token)
	for i := range p.matches {
		m := &p.matches[i]
		if slices.ContainsFunc(holds, func(h hold) bool { return slices.Contains(h.keys, m.Limit.Key) }) {
			b = base64.RawURLEncoding.AppendEncode(append(b, '.'), p.request.Counter(m.Policy))
		}
	}
	return string(b)
}

// holdsOf decodes a token. It denies the request unless the client's grants cover all the token's counters.
func (l *service) holdsOf(own tenant.Names, kind tokenKind, token string) ([]hold, error) {
	parts := strings.SplitN(token, ".", 1+limits.MaxLimits)
	holds, err := decodeToken(kind, parts[0])
	if err != nil || own.All() {
		return holds, err
	}

	proven := make(map[limits.Key]bool)
	for _, text := range parts[1:] {
		name, err := base64.RawURLEncoding.DecodeString(text)
		if err != nil {
			return nil, errToken
		}
		key, number, client := policy.ParseCounter(name)
		proven[key] = own.Has(client) || (client == "" && l.hasPolicy(own, number))
	}

	for _, h := range holds {
		if slices.ContainsFunc(h.keys, func(k limits.Key) bool { return !proven[k] }) {
			return nil, own.Allow("*")
		}
	}
	return holds, nil
}

// ownDenials filters a report down to the counters that the client may see.
func (l *service) ownDenials(own tenant.Names, all top.Report) top.Report {
	if own.All() {
		return all
	}

	r := top.Report{Error: all.Error}
	for _, row := range all.Rows {
		if l.hasRow(own, row.Key) {
			r.Rows = append(r.Rows, row)
			r.Total.Denied += row.Denied
			r.Total.Shadow += row.Shadow
		}
	}
	return r
}

func (l *service) hasRow(own tenant.Names, k top.Key) bool {
	switch p := l.resolver.Named(k.Policy); {
	case k.Domain != "":
		return own.Has(k.Domain)
	case p == nil:
		return false
	case !policy.CountsClients(p):
		return own.Has(p.Name)
	case strings.Count(k.Client, " ") == strings.Count(p.Scope, "+"): // no value has a space
		client, _, _ := strings.Cut(k.Client, " ")
		return own.Has(client)
	}

	start, _, _ := strings.Cut(k.Client, " ")
	return own.Covers(start)
}
