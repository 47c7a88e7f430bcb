package limits

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/fsm/types/limits"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// usersTimeout limits the search for the users of a policy, so that an unavailable shard does not block changes of policies.
const usersTimeout = 2 * time.Second

// breakage is a change after which a policy can no longer throttle the resources of other data types; see serve.RatePolicyUser.
type breakage struct {
	policy string // the name before the change
	reason string
}

// warnAboutUsers adds a warning for each step that would stop a queue or another user of a policy.
func (s *policies) warnAboutUsers(ctx context.Context, steps []step) {
	broken := s.brokenReferences(steps)
	if len(broken) == 0 || s.table == nil {
		return
	}

	users, err := s.policyUsers(ctx)
	if err != nil {
		serve.Warnf(ctx, "cannot find out which queues have the changed policy as their rate_policy: check them, because they would stop")
	}

	affected := make(map[breakage][]serve.RatePolicyUser)
	for _, user := range users {
		if b, ok := broken[user.Policy]; ok {
			affected[b] = append(affected[b], user)
		}
	}

	byPolicy := func(a, b breakage) int { return strings.Compare(a.policy, b.policy) }
	for _, b := range slices.SortedFunc(maps.Keys(affected), byPolicy) {
		serve.Warnf(ctx, "policy %s %s, which stops its users until you undo that or change their rate_policy: %s",
			b.policy, b.reason, describeUsers(ctx, affected[b]))
	}
}

// brokenReferences returns the policy names and ids that steps make unusable as a rate_policy.
func (s *policies) brokenReferences(steps []step) map[string]breakage {
	view := s.node.CatalogView()
	defer view.Close()

	broken := make(map[string]breakage)
	for _, step := range steps {
		ref, next := editedPolicy(step.call)
		if ref == "" {
			continue
		}

		old, err := catalog.FindPolicy(catalog.View(view), ref)
		if err != nil { // the command will report it
			continue
		}

		if reason := whyUnusable(next); reason != "" && (next == nil || whyUnusable(&old) == "") {
			broken[old.Name] = breakage{old.Name, reason}
			broken[old.ID()] = breakage{old.Name, reason}
		} else if next.Name != old.Name {
			broken[old.Name] = breakage{old.Name, "is renamed"}
		}
	}
	return broken
}

// editedPolicy returns the name or id of the policy that a command updates or deletes, or "" for other commands. next is the policy
// after an update, and nil after a deletion.
func editedPolicy(call fsm.Call) (ref string, next *catalog.Policy) {
	switch call.Op {
	case catalog.OpUpdatePolicy:
		if edit, err := catalog.Decode[catalog.PolicyEdit](call.Body); err == nil {
			return edit.Policy.ID(), &edit.Policy
		}
	case catalog.OpDeletePolicy:
		if deleted, err := catalog.Decode[catalog.PolicyRef](call.Body); err == nil {
			return deleted.Policy, nil
		}
	}
	return "", nil
}

// whyUnusable says why a policy cannot be a rate_policy, or returns "" if it can. p is nil for a deleted policy.
func whyUnusable(p *catalog.Policy) string {
	switch {
	case p == nil:
		return "is deleted"
	case p.Algorithm == limits.Concurrency.String():
		return "limits concurrency"
	case !slices.Contains([]string{"client", "resource", "client+resource"}, p.Scope):
		return "has the scope " + p.Scope
	}
	return ""
}

// policyUsers returns the users of all policies. On error, it also returns the partial result.
func (s *policies) policyUsers(ctx context.Context) (users []serve.RatePolicyUser, lastErr error) {
	ctx, cancel := context.WithTimeout(ctx, usersTimeout)
	defer cancel()

	for _, service := range s.table.Services() {
		if service.RatePolicyUsers == nil {
			continue
		}

		found, err := service.RatePolicyUsers(ctx)
		if err != nil {
			lastErr = err
		}
		users = append(users, found...)
	}
	return users, lastErr
}

// describeUsers names the first few users that the client may read, and counts the rest.
func describeUsers(ctx context.Context, users []serve.RatePolicyUser) string {
	const maxNamed = 5
	var named []string
	for _, user := range users {
		if len(named) < maxNamed && tenant.From(ctx, access.Read, user.Area).Has(user.Name) {
			named = append(named, fmt.Sprintf("%s %q", user.Kind, user.Name))
		}
	}

	if rest := len(users) - len(named); rest > 0 {
		named = append(named, fmt.Sprintf("%d not named here", rest))
	}
	return strings.Join(named, ", ")
}
