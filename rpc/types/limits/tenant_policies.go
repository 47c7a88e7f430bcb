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

// onPolicy wraps o so that the client needs o's role on every name in the request: the policy, the assigned clients and the
// policy's new name. If the policy is given by id, the handler must authorize it itself, with get or authorizePolicy. The hashes of
// API keys are left to checkField.
func onPolicy[Q any, P policyRequest[Q]](o serve.Op) serve.Op {
	return serve.OnAll(o, func(req *Q) (names []string) {
		if _, isID := catalog.ParsePolicyID(P(req).GetPolicyId()); !isID {
			names = append(names, P(req).GetPolicyId())
		}

		switch req := any(req).(type) {
		case interface{ GetClientIds() []string }:
			names = append(names, slices.DeleteFunc(slices.Clone(req.GetClientIds()), catalog.IsKeyHash)...)
		case *pb.UpdatePolicyRequest:
			names = append(names, req.GetName())
		}
		return tenant.NonEmpty(names...)
	}).Filtered()
}

// applyNames returns the policy and client names that an ApplyPolicies request must be authorized for.
func applyNames(req *pb.ApplyPoliciesRequest) (names []string) {
	for _, p := range req.Policies {
		names = append(names, p.GetName())
		for _, c := range p.GetClients() {
			if !catalog.IsKeyHash(c.GetClientId()) {
				names = append(names, c.GetClientId())
			}
		}
	}
	return names
}

// authorizePolicy returns an error unless the client has role on a policy and on all clients assigned to it. It returns the
// reference that a command should use for the policy. For a tenant that is the name, so that the command fails if the policy
// is renamed in the meantime.
func (s *policies) authorizePolicy(ctx context.Context, role access.Role, idOrName string) (string, error) {
	granted := namesOf(ctx, role)
	if granted.All() {
		return idOrName, nil
	}

	p, err := s.get(ctx, idOrName)
	if err != nil {
		return "", err
	}
	return p.Name, s.authorizePolicyAndClients(granted, &p)
}

// authorizePolicyAndClients returns a permission error unless granted covers the policy and all clients assigned to it. The
// hash of an API key does not show whose key it is, so the policy's owner may change its assignment.
func (s *policies) authorizePolicyAndClients(granted tenant.Names, p *catalog.Policy) error {
	if err := granted.Allow(p.Name); err != nil || granted.All() {
		return err
	}

	view := s.node.CatalogView()
	defer view.Close()

	for after := ""; ; { // each iteration skips all clients that match one granted pattern
		next, _, err := catalog.ClientsOf(catalog.View(view), p.Number, after, 1)
		if err != nil || len(next) == 0 {
			return err
		}

		after = next[0]
		if catalog.IsKeyHash(after) {
			after = catalog.AfterKeyHashes
			continue
		}
		if !granted.Has(after) {
			return fmt.Errorf("policy %q is assigned to clients of others: %w", p.Name, granted.Allow("*"))
		}

		for _, text := range granted.Patterns() {
			if prefix, wild := strings.CutSuffix(text, "*"); wild && strings.HasPrefix(after, prefix) {
				after = prefix + "\xff" // sorts after every UTF-8 string with this prefix
			}
		}
	}
}

// page returns a page of the policies that the client may read. total is their number, and is only set for the first page.
func (s *policies) page(ctx context.Context, query catalog.Page) (page catalog.Policies, total *uint32, err error) {
	granted := namesOf(ctx, access.Read)
	if granted.All() {
		page, err = serve.QueryCatalog[catalog.Policies](ctx, s.node, catalog.Call(catalog.OpListPolicies, query))
		if err == nil && query.After == "" {
			total, err = s.total(catalog.List{})
		}
		return page, total, err
	}

	view := s.node.CatalogView()
	defer view.Close()

	list, err := catalog.AllPolicies(catalog.View(view))
	after, _ := catalog.ParsePolicyID(query.After)
	list = slices.DeleteFunc(list, func(p catalog.Policy) bool { return p.Number <= after || !granted.Has(p.Name) })
	if query.After == "" {
		total = new(uint32(len(list)))
	}
	return catalog.Policies{List: list[:min(len(list), query.Size)], More: len(list) > query.Size}, total, err
}

// isHistoryHidden reports whether an entry of a policy's history would reveal a former name or a client that granted does
// not cover.
func isHistoryHidden(granted tenant.Names, a *catalog.AuditEntry) bool {
	if a.Policy != nil {
		return !granted.Has(a.Policy.Name)
	}

	// Detail mentions one client, at its start, so prefix grants match it.
	return !granted.Has(a.Detail) && !strings.HasPrefix(a.Detail, catalog.KeyHashPrefix)
}
