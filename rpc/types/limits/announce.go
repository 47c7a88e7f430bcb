package limits

import (
	"cmp"
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/api/pb/options"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// commit applies the catalog command that plan returns, after submitting it for auditing and approval (see announce). If an earlier
// attempt of the request has applied it, commit returns that result without calling plan. If plan returns the zero Call, nothing changes.
func commit[R any](ctx context.Context, s *policies, plan func() (fsm.Call, error)) (none R, _ error) {
	c, err := serve.BeginChange(ctx, s.node, "policy")
	if err != nil {
		return none, err
	}

	steps := make([]step, 1)
	if !c.Executed {
		if steps[0].call, err = plan(); err != nil {
			return none, err
		}
		if steps[0].call.Op == 0 {
			return none, nil
		}
		if err := s.announce(ctx, steps); err != nil {
			return none, err
		}
		s.warnAboutUsers(ctx, steps)
	}

	body, err := c.Commit(ctx, steps[0].call)
	if err != nil {
		return none, err
	}
	return catalog.Decode[R](body)
}

// announce describes the catalog commands in steps for the audit log and for approvals. It returns an error if the change
// may not proceed.
//
// If any policy is protected by an approval rule, announce also adds preconditions to the commands, so that they fail if the
// catalog changes after the check. Otherwise a concurrent update and assignment, each harmless alone, could together
// override a protected policy.
func (s *policies) announce(ctx context.Context, steps []step) error {
	view := s.node.CatalogView()
	defer view.Close()

	return change.Announce(ctx, func() (*change.Plan, error) {
		d := &planBuilder{view: catalog.View(view), changed: make(map[string]*changedPolicy)}
		pin := func() {
			for i := range steps {
				steps[i].call = d.pinned[i]
			}
		}

		d.Displaces = func(protected func(string) bool) ([]string, error) {
			pin()
			return d.displaced(ctx, protected)
		}

		d.Basis = func() string {
			pin()
			return fmt.Sprint(d.histories)
		}

		d.Kind = change.Policy
		d.Affects = func() []string { return d.names }

		d.find = func(ref string) (catalog.Policy, error) {
			if len(steps) == 1 { // the caller may name a policy that this node does not have yet
				return s.get(ctx, ref)
			}
			return catalog.FindPolicy(d.view, ref)
		}

		for _, step := range steps {
			d.pinned = append(d.pinned, step.call)
			if err := d.add(step.call); err != nil {
				return nil, err
			}
		}
		return &d.Plan, nil
	})
}

// planBuilder builds the change.Plan for a list of catalog commands.
type planBuilder struct {
	change.Plan
	view    kv.Reader
	find    func(idOrName string) (catalog.Policy, error)
	names   []string                  // affected policies and domains
	changed map[string]*changedPolicy // the changed policies, by name
	created string                    // the name of the last new policy, whose assignments may follow

	pinned    []fsm.Call // the commands, with preconditions that make them fail if the plan is outdated
	histories []uint32   // the ExpectedHistory precondition of each update in pinned
}

// add adds the edits of one catalog command to the plan.
func (d *planBuilder) add(call fsm.Call) error {
	switch call.Op {
	case catalog.OpPutDomain:
		return withDecoded(call, d.addDomainEdit)
	case catalog.OpAssign, catalog.OpUnassign:
		return withDecoded(call, func(req catalog.Assign) error { return d.addAssignmentEdits(&req, call.Op == catalog.OpAssign) })
	case catalog.OpDeletePolicy:
		return withDecoded(call, func(req catalog.PolicyRef) error { return d.replace(req.Policy, "") })
	}

	return withDecoded(call, func(req catalog.PolicyEdit) error {
		d.names = append(d.names, req.Policy.Name)
		d.changed[req.Policy.Name] = &changedPolicy{Policy: req.Policy, allClients: true}
		after := change.JSON(policyMessage(&req.Policy))
		if call.Op == catalog.OpUpdatePolicy {
			return cmp.Or(d.replace(req.Policy.ID(), after), d.pinUpdate(req))
		}

		d.created, d.Edits = req.Policy.Name, append(d.Edits, change.Edit{Noun: change.Policy, Name: req.Policy.Name, After: after, Message: new(pb.Policy)})
		return nil
	})
}

// pinUpdate adds a precondition to an update that may change a policy's rank (its precedence over competing policies): the policy's
// history, which includes its assignments, must not have grown since the view was taken.
func (d *planBuilder) pinUpdate(req catalog.PolicyEdit) error {
	old, err := catalog.FindPolicy(d.view, req.Policy.ID())
	if err == nil && old.Revision == req.Expected && old.Rank() == req.Policy.Rank() {
		return nil
	}

	_, last, err := catalog.HistoryRange(d.view, req.Policy.Number)
	req.ExpectedHistory, d.histories = &last, append(d.histories, last)
	d.pinned[len(d.pinned)-1] = catalog.Call(catalog.OpUpdatePolicy, req)
	return err
}

// withDecoded decodes the body of call and passes it to f.
func withDecoded[Q any](call fsm.Call, f func(Q) error) error {
	req, err := catalog.Decode[Q](call.Body)
	if err != nil {
		return err
	}
	return f(req)
}

// replace adds an edit that replaces the policy ref with the JSON in after. An empty after deletes the policy.
func (d *planBuilder) replace(ref, after string) error {
	old, err := d.find(ref)
	if err != nil {
		return err
	}

	d.names = append(d.names, old.Name)
	d.Edits = append(d.Edits, change.Edit{Noun: change.Policy, Name: old.Name, Before: change.JSON(policyMessage(&old)), After: after, Message: new(pb.Policy)})
	return nil
}

// addAssignmentEdits adds an edit for each client that req assigns or, if assign is false, unassigns.
func (d *planBuilder) addAssignmentEdits(req *catalog.Assign, assign bool) (err error) {
	p := catalog.Policy{Name: req.Policy}
	if req.Policy != d.created {
		if p, err = d.find(req.Policy); err != nil {
			return err
		}
	}

	d.names = append(d.names, p.Name)
	changed := cmp.Or(d.changed[p.Name], &changedPolicy{Policy: p})
	d.changed[p.Name], changed.allClients = changed, changed.allClients || slices.Contains(req.Clients, catalog.Everyone)
	if assign {
		req.ExpectedRank = new(changed.Rank())
		d.pinned[len(d.pinned)-1] = catalog.Call(catalog.OpAssign, req)
	}

	for _, client := range req.Clients {
		list, err := catalog.AssignmentsOf(d.view, client)
		if err != nil {
			return err
		}

		edit := change.Edit{Noun: change.Policy, Name: p.Name, Client: client, Revision: uint64(p.Number)<<32 | uint64(p.Revision), Message: new(pb.Assignment)}
		if i := slices.IndexFunc(list, func(a catalog.Assignment) bool { return a.Policy == p.Number }); i >= 0 {
			edit.Before = change.JSON(assignmentMessage(&changed.Policy, list[i]))
		}

		if assign {
			changed.added = append(changed.added, req.AssignmentFor(p.Number, client))
			edit.After = change.JSON(assignmentMessage(&changed.Policy, req.AssignmentFor(p.Number, client)))
		}
		d.Edits = append(d.Edits, edit)
	}

	return nil
}

// addDomainEdit adds the edit that imports or deletes an Envoy domain.
func (d *planBuilder) addDomainEdit(req catalog.Domain) error {
	lines := func(yaml string) string {
		if yaml == "" {
			return ""
		}
		return change.JSON(map[string][]string{"lines": strings.Split(yaml, "\n")})
	}

	e := change.Edit{Noun: change.Envoy, Name: req.Name, After: lines(req.YAML), Schema: envoyLines{}}
	old, _, err := catalog.FindDomain(d.view, req.Name)
	e.Before = lines(old.YAML)
	e.Revision = uint64(old.Updated)
	d.Kind, d.names, d.Edits = change.Envoy, append(d.names, req.Name), append(d.Edits, e)
	return err
}

// envoySetting matches the lines of an Envoy configuration that cannot contain a client's name, and are therefore safe to
// show in the audit log.
var envoySetting = regexp.MustCompile(`^[ -]*(domain|key|descriptors|rate_limit|unit|requests_per_unit|unlimited|shadow_mode): *[\w-]*$`)

// envoyLines is a change.Schema that decides which lines of an Envoy configuration the audit log redacts.
type envoyLines struct{}

// Mark implements change.Schema.
func (envoyLines) Mark(_ []string, value any) options.AuditMark {
	if line, ok := value.(string); ok && envoySetting.MatchString(line) {
		return options.AuditMark_SHOWN
	}
	return options.AuditMark_HIDDEN
}

// HasDynamicKeys implements change.Schema.
func (envoyLines) HasDynamicKeys([]string) bool { return false }
