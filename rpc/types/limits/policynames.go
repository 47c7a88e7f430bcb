package limits

import (
	"context"
	"fmt"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func errNoPolicy(idOrName string) error { return fsm.Errorf(fsm.NotFound, "no policy %q", idOrName) }

// policyRequest is a request for one policy.
type policyRequest[Q any] interface {
	*Q
	GetPolicyId() string
}

// onPolicy returns an operation that requires its role on the policy, the clients and the new name in the request. If the
// policy is given by id, the operation must authorize it itself, with get or exclusive.
func onPolicy[Q any, P policyRequest[Q]](o serve.Op) serve.Op {
	return serve.OnAll(o, func(q *Q) (names []string) {
		if _, isID := catalog.ParsePolicyID(P(q).GetPolicyId()); !isID {
			names = append(names, P(q).GetPolicyId())
		}

		switch q := any(q).(type) {
		case interface{ GetClientIds() []string }:
			names = append(names, q.GetClientIds()...)
		case *pb.UpdatePolicyRequest:
			names = append(names, q.GetName())
		}
		return tenant.Given(names...)
	}).Filtered()
}

func applyNames(q *pb.ApplyPoliciesRequest) (names []string) {
	for _, p := range q.Policies {
		names = append(names, p.GetName())
		for _, c := range p.GetClients() {
			names = append(names, c.GetClientId())
		}
	}
	return names
}

// exclusive returns an error unless the caller has a role for a policy and all its clients. It returns the policy as a
// command should refer to it: for a tenant by name, so that the command fails if the policy is renamed meanwhile.
func (s *policies) exclusive(ctx context.Context, role access.Role, idOrName string) (string, error) {
	own := namesOf(ctx, role)
	if own.All() {
		return idOrName, nil
	}

	p, err := s.get(ctx, idOrName)
	if err != nil {
		return "", err
	}
	return p.Name, s.allowExclusive(own, &p)
}

// allowExclusive returns a permission error unless own covers the policy and all its clients.
func (s *policies) allowExclusive(own tenant.Names, p *catalog.Policy) error {
	if err := own.Allow(p.Name); err != nil || own.All() {
		return err
	}

	view := s.node.CatalogView()
	defer view.Close()

	for after := ""; ; { // at most one round for each pattern
		next, _, err := catalog.ClientsOf(catalog.View(view), p.Number, after, 1)
		if err != nil || len(next) == 0 {
			return err
		}

		if after = next[0]; !own.Has(after) {
			return fmt.Errorf("policy %q is assigned to clients of others: %w", p.Name, own.Allow("*"))
		}

		for _, text := range own.Patterns() {
			if prefix, wild := strings.CutSuffix(text, "*"); wild && strings.HasPrefix(after, prefix) {
				after = prefix + "\xff" // after all UTF-8
			}
		}
	}
}

// page returns a page of the caller's policies, and on the first page their number.
func (s *policies) page(ctx context.Context, at catalog.Page) (page catalog.Policies, total *uint32, err error) {
	own := namesOf(ctx, access.Read)
	if own.All() {
		page, err = serve.QueryCatalog[catalog.Policies](ctx, s.node, catalog.Call(catalog.OpListPolicies, at))
		if err == nil && at.After == "" {
			total, err = s.total(catalog.List{})
		}
		return page, total, err
	}

	view := s.node.CatalogView()
	defer view.Close()

	list, err := catalog.AllPolicies(catalog.View(view))
	after, _ := catalog.ParsePolicyID(at.After)
	list = slices.DeleteFunc(list, func(p catalog.Policy) bool { return p.Number <= after || !own.Has(p.Name) })
	if at.After == "" {
		total = new(uint32(len(list)))
	}
	return catalog.Policies{List: list[:min(len(list), at.Size)], More: len(list) > at.Size}, total, err
}

// hidden reports whether an entry of a policy's history would reveal a former name or a client that own does not cover.
func hidden(own tenant.Names, a *catalog.Audit) bool {
	if a.Policy != nil {
		return !own.Has(a.Policy.Name)
	}
	return !own.Has(a.Detail) // it begins with the only client that it names
}
