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

// commit announces a command that changes policies or domains, and executes it.
func commit[R any](ctx context.Context, s *policies, call fsm.Call) (none R, _ error) {
	steps := []step{{call: call}}
	if err := s.announce(ctx, steps); err != nil {
		return none, err
	}
	return serve.ChangeCatalog[R](ctx, s.node, steps[0].call)
}

// announce describes catalog commands for the audit log and for approvals. If policies are protected, it makes the
// commands conditional: an update and an assignment that are each harmless could together displace one.
func (s *policies) announce(ctx context.Context, steps []step) error {
	view := s.node.CatalogView()
	defer view.Close()

	return change.Announce(ctx, func() (*change.Plan, error) {
		d := &description{view: catalog.View(view), rivals: make(map[string]*rival)}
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

// description turns catalog commands into a plan.
type description struct {
	change.Plan
	view    kv.Reader
	find    func(idOrName string) (catalog.Policy, error)
	names   []string
	rivals  map[string]*rival // by name
	created string            // the name of the last new policy, whose assignments may follow

	pinned    []fsm.Call // the commands, with the conditions under which the plan is true
	histories []uint32   // the ExpectedHistory of updates
}

func (d *description) add(call fsm.Call) error {
	switch call.Op {
	case catalog.OpPutDomain:
		return decoded(call, d.domain)
	case catalog.OpAssign, catalog.OpUnassign:
		return decoded(call, func(q catalog.Assign) error { return d.assignments(&q, call.Op == catalog.OpAssign) })
	case catalog.OpDeletePolicy:
		return decoded(call, func(q catalog.PolicyRef) error { return d.replace(q.Policy, "") })
	}

	return decoded(call, func(q catalog.PolicyEdit) error {
		d.names = append(d.names, q.Policy.Name)
		d.rivals[q.Policy.Name] = &rival{Policy: q.Policy, allClients: true}
		after := change.JSON(policyMessage(&q.Policy))
		if call.Op == catalog.OpUpdatePolicy {
			return cmp.Or(d.replace(q.Policy.ID(), after), d.pinUpdate(q))
		}

		d.created, d.Edits = q.Policy.Name, append(d.Edits, change.Edit{Noun: change.Policy, Name: q.Policy.Name, After: after, Message: new(pb.Policy)})
		return nil
	})
}

// pinUpdate makes an update that changes a policy's rank conditional on the assignments in the view.
func (d *description) pinUpdate(q catalog.PolicyEdit) error {
	old, err := catalog.FindPolicy(d.view, q.Policy.ID())
	if err == nil && old.Revision == q.Expected && old.Rank() == q.Policy.Rank() {
		return nil
	}

	_, last, err := catalog.HistoryRange(d.view, q.Policy.Number)
	q.ExpectedHistory, d.histories = &last, append(d.histories, last)
	d.pinned[len(d.pinned)-1] = catalog.Call(catalog.OpUpdatePolicy, q)
	return err
}

func decoded[Q any](call fsm.Call, f func(Q) error) error {
	q, err := catalog.Decode[Q](call.Body)
	if err != nil {
		return err
	}
	return f(q)
}

func (d *description) replace(ref, after string) error {
	old, err := d.find(ref)
	if err != nil {
		return err
	}

	d.names = append(d.names, old.Name)
	d.Edits = append(d.Edits, change.Edit{Noun: change.Policy, Name: old.Name, Before: change.JSON(policyMessage(&old)), After: after, Message: new(pb.Policy)})
	return nil
}

func (d *description) assignments(q *catalog.Assign, assign bool) (err error) {
	p := catalog.Policy{Name: q.Policy}
	if q.Policy != d.created {
		if p, err = d.find(q.Policy); err != nil {
			return err
		}
	}

	d.names = append(d.names, p.Name)
	r := cmp.Or(d.rivals[p.Name], &rival{Policy: p})
	d.rivals[p.Name], r.allClients = r, r.allClients || slices.Contains(q.Clients, catalog.Everyone)
	if assign {
		q.ExpectedRank = new(r.Rank())
		d.pinned[len(d.pinned)-1] = catalog.Call(catalog.OpAssign, q)
	}

	for _, client := range q.Clients {
		list, err := catalog.AssignmentsOf(d.view, client)
		if err != nil {
			return err
		}

		e := change.Edit{Noun: change.Policy, Name: p.Name, Client: client, Revision: uint64(p.Number)<<32 | uint64(p.Revision), Message: new(pb.Assignment)}
		if i := slices.IndexFunc(list, func(a catalog.Assignment) bool { return a.Policy == p.Number }); i >= 0 {
			e.Before = change.JSON(assignmentMessage(list[i]))
		}

		if assign {
			r.added = append(r.added, q.Of(p.Number, client))
			e.After = change.JSON(assignmentMessage(q.Of(p.Number, client)))
		}
		d.Edits = append(d.Edits, e)
	}

	return nil
}

func (d *description) domain(q catalog.Domain) error {
	lines := func(yaml string) string {
		if yaml == "" {
			return ""
		}
		return change.JSON(map[string][]string{"lines": strings.Split(yaml, "\n")})
	}

	e := change.Edit{Noun: change.Envoy, Name: q.Name, After: lines(q.YAML), Schema: envoyLines{}}
	old, _, err := catalog.FindDomain(d.view, q.Name)
	e.Before = lines(old.YAML)
	e.Revision = uint64(old.Updated)
	d.Kind, d.names, d.Edits = change.Envoy, append(d.names, q.Name), append(d.Edits, e)
	return err
}

// envoySetting matches the lines of Envoy's configuration that cannot name a client.
var envoySetting = regexp.MustCompile(`^[ -]*(domain|key|descriptors|rate_limit|unit|requests_per_unit|unlimited|shadow_mode): *[\w-]*$`)

// envoyLines is the change.Schema of the lines of Envoy's configuration.
type envoyLines struct{}

// Mark implements change.Schema.
func (envoyLines) Mark(_ []string, value any) options.AuditMark {
	if line, ok := value.(string); ok && envoySetting.MatchString(line) {
		return options.AuditMark_SHOWN
	}
	return options.AuditMark_HIDDEN
}

// Free implements change.Schema.
func (envoyLines) Free([]string) bool { return false }
