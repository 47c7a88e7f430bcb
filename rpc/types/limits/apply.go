package limits

import (
	"cmp"
	"context"
	"fmt"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/limits"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/limits/policy"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// applyTimeBudget is how long ApplyPolicies keeps starting changes before it returns an incomplete response. Each change waits
// until all live nodes have applied it, so a request with many policies can take longer than the request timeout.
const applyTimeBudget = serve.RequestTimeout / 2

// step is one catalog command, with its description for the response of ApplyPolicies.
type step struct {
	change *pb.AppliedChange
	call   fsm.Call
}

// ApplyPolicies implements the service. It validates the whole request before it changes anything.
func (s *policies) ApplyPolicies(ctx context.Context, req *pb.ApplyPoliciesRequest) (*pb.ApplyPoliciesResponse, error) {
	steps, err := s.planApply(ctx, namesOf(ctx, access.Admin), req, serve.Actor(ctx))
	if err != nil {
		return nil, err
	}

	if !req.DryRun {
		if err := s.announce(ctx, steps); err != nil {
			return nil, err
		}
	}

	s.warnAboutUsers(ctx, steps)

	resp := &pb.ApplyPoliciesResponse{}
	begin := time.Now()
	for _, step := range steps {
		if !req.DryRun {
			if resp.Incomplete = time.Since(begin) > applyTimeBudget; resp.Incomplete {
				break
			}
			if err := s.execute(ctx, step); err != nil {
				return nil, fmt.Errorf("%s %s, after %d other changes: %w", step.change.Action, step.change.Policy, len(resp.Changes), err)
			}
		}
		resp.Changes = append(resp.Changes, step.change)
	}

	return resp, nil
}

// execute makes one change of ApplyPolicies. A retry computes its own list of steps, so a step is identified by what it changes.
func (s *policies) execute(ctx context.Context, st step) error {
	name := st.change.Action + " " + st.change.Policy
	if st.call.Op != catalog.OpUpdatePolicy { // the detail of an update has the old values, which can differ between attempts
		name += " " + st.change.Detail
	}

	c, err := serve.BeginChange(ctx, s.node, name)
	if err == nil {
		_, err = c.Commit(ctx, st.call)
	}
	return err
}

// applier computes the steps of an ApplyPolicies request.
type applier struct {
	*policies
	view  kv.Reader // this node's copy of the catalog
	actor string
	steps []step
	// assigned caches the assignments of clients, by client and policy number.
	assigned map[string]map[uint32]catalog.Assignment
}

// planApply compares a request with the catalog, and returns the changes to make.
func (s *policies) planApply(ctx context.Context, granted tenant.Names, req *pb.ApplyPoliciesRequest, actor string) ([]step, error) {
	view := s.node.CatalogView()
	defer view.Close()

	a := &applier{policies: s, view: catalog.View(view), actor: actor, assigned: make(map[string]map[uint32]catalog.Assignment)}
	all, err := catalog.AllPolicies(a.view)
	if err != nil {
		return nil, err
	}

	all = slices.DeleteFunc(all, func(p catalog.Policy) bool { return !granted.Has(p.Name) })
	known := make(map[string]*catalog.Policy, len(all))
	for i := range all {
		known[all[i].Name] = &all[i]
	}

	listed := make(map[string]bool, len(req.Policies))
	for i, spec := range req.Policies {
		if listed[spec.Name] {
			return nil, serve.Invalidf("policy %q is listed twice", spec.Name)
		}
		listed[spec.Name] = true
		if err := a.addPolicySteps(ctx, spec, known[spec.Name], req.Prune); err != nil {
			return nil, fmt.Errorf("policy %q, number %d in the list: %w", spec.Name, i+1, err)
		}
	}

	for i := range all {
		if p := &all[i]; req.Prune && !listed[p.Name] {
			a.add("delete", p.Name, "", catalog.Call(catalog.OpDeletePolicy, catalog.PolicyRef{Policy: p.ID(), Actor: actor}))
		}
	}

	for _, step := range a.steps {
		if p := known[step.change.Policy]; p != nil {
			if err := s.authorizePolicyAndClients(granted, p); err != nil {
				return nil, err
			}
		}
	}
	return a.steps, nil
}

func (a *applier) add(action, name, detail string, call fsm.Call) {
	a.steps = append(a.steps, step{&pb.AppliedChange{Action: action, Policy: name, Detail: detail}, call})
}

// addPolicySteps adds the steps that make one policy and its assignments match spec. old is the stored policy, or nil if there is
// none.
func (a *applier) addPolicySteps(ctx context.Context, spec *pb.PolicySpec, old *catalog.Policy, prune bool) error {
	want, err := newPolicy(&pb.CreatePolicyRequest{
		Name: spec.Name, Algorithm: spec.Algorithm, RateLimit: spec.RateLimit, TimeWindow: spec.TimeWindow,
		BurstCapacity: spec.BurstCapacity, Active: spec.Active, Shadow: spec.Shadow, RolloutPercent: spec.RolloutPercent,
		Priority: spec.Priority, Scope: spec.Scope, Resource: spec.Resource, Calendar: spec.Calendar,
		TimeZone: spec.TimeZone, OnUnavailable: spec.OnUnavailable, Description: spec.Description,
	})
	if err != nil {
		return err
	}

	edit := catalog.PolicyEdit{Policy: want, Actor: a.actor}
	if old == nil {
		a.add("create", want.Name, "", catalog.Call(catalog.OpCreatePolicy, edit))
	} else {
		want.Number = old.Number
		want.Created = old.Created
		want.Updated = old.Updated
		want.Revision = old.Revision
		edit.Policy = want
		edit.Expected = old.Revision
		changed := differences(policyMessage(old), policyMessage(&want))

		// An explicit burst that equals the default is still a change: a default burst is recomputed from a client's rate override,
		// whereas an explicit one is fixed.
		if changed == "" && policy.UsesDefaultBurst(old) != policy.UsesDefaultBurst(&want) {
			changed = fmt.Sprintf("burst_capacity: follows the rate: %t → %t", policy.UsesDefaultBurst(old), policy.UsesDefaultBurst(&want))
		}
		if changed != "" {
			a.add("update", want.Name, changed, catalog.Call(catalog.OpUpdatePolicy, edit))
		}
	}

	return a.addAssignmentSteps(ctx, want, cmp.Or(old, &want), spec.Clients, prune)
}

// differences lists the fields that differ, with their old and new values.
func differences(old, updated proto.Message) string {
	var list []string
	fields := old.ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		f := fields.Get(i)
		if before, after := old.ProtoReflect().Get(f), updated.ProtoReflect().Get(f); f.Kind() != protoreflect.MessageKind && !before.Equal(after) {
			list = append(list, fmt.Sprintf("%s: %s → %s", f.Name(), formatValue(before), formatValue(after)))
		}
	}
	return strings.Join(list, ", ")
}

// formatValue formats a field value. It quotes strings, so that an empty one is visible.
func formatValue(v protoreflect.Value) string {
	if s, ok := v.Interface().(string); ok {
		return strconv.Quote(s)
	}
	return v.String()
}

// addAssignmentSteps adds the steps that make the assignments of p match list. Consecutive clients with the same settings share a step.
// If prune is set and list is not empty, all other clients are unassigned. before is the policy before the request.
func (a *applier) addAssignmentSteps(ctx context.Context, p catalog.Policy, before *catalog.Policy, list []*pb.Assignment, prune bool) error {
	var commands []catalog.Assign
	listed := make(map[string]bool, len(list))
	for _, c := range list {
		if err := checkClientID(c.ClientId); err != nil {
			return err
		}

		req := &pb.AssignClientsRequest{
			PolicyId: p.Name, ClientIds: []string{c.ClientId}, Field: c.Field,
			OverrideRateLimit: c.OverrideRateLimit, OverrideBurstCapacity: c.OverrideBurstCapacity,
			Priority: c.Priority, EffectiveFrom: c.EffectiveFrom, EffectiveTo: c.EffectiveTo, Blocked: c.Blocked, Unlimited: c.Unlimited,
		}
		want, err := a.newAssign(p, req, req.ClientIds)
		if err != nil {
			return fmt.Errorf("client %q: %w", policy.StoredName(&p, cmp.Or(c.Field, policy.FieldAny), c.ClientId), err)
		}

		name := want.Clients[0]
		if listed[name] {
			return serve.Invalidf("client %q is listed twice", name)
		}
		listed[name] = true
		c.ClientId = hideKey(c.ClientId, name)

		want.Actor = a.actor
		old, found, err := a.assignment(name, p.Number)
		switch {
		case err != nil:
			return err
		case policy.IsNetwork(before, name) && !policy.IsNetwork(&p, name): // the update of the scope changes the stored field
		case found && proto.Equal(assignmentMessage(&p, old), assignmentMessage(&p, want.AssignmentFor(p.Number, name))):
			continue
		}

		if err := checkField(ctx, a.view, &p, &want, req.ClientIds); err != nil {
			return fmt.Errorf("client %q: %w", name, err)
		}

		if n := len(commands); n > 0 && len(commands[n-1].Clients) < catalog.MaxAssign &&
			reflect.DeepEqual(want.AssignmentFor(0, ""), commands[n-1].AssignmentFor(0, "")) {
			commands[n-1].Clients = append(commands[n-1].Clients, name)
			continue
		}
		commands = append(commands, want)
	}

	for i := range commands {
		warnIfIneffective(ctx, &p, &commands[i], serve.Now(a.node))
		a.add("assign", p.Name, summarizeClients(commands[i].Clients), catalog.Call(catalog.OpAssign, commands[i]))
	}

	if !prune || len(list) == 0 || p.Number == 0 {
		return nil
	}

	for from, more := "", true; more; {
		var clients []string
		var err error
		if clients, more, err = catalog.ClientsOf(a.view, p.Number, from, catalog.MaxAssign); err != nil {
			return err
		}
		if more {
			from = clients[len(clients)-1]
		}
		if gone := slices.DeleteFunc(clients, func(c string) bool { return listed[c] }); len(gone) > 0 {
			a.add("unassign", p.Name, summarizeClients(gone), catalog.Call(catalog.OpUnassign, catalog.Assign{Policy: p.Name, Clients: gone, Actor: a.actor}))
		}
	}

	return nil
}

// assignment returns a client's assignment to a policy. ok is false if there is none.
func (a *applier) assignment(client string, number uint32) (found catalog.Assignment, ok bool, err error) {
	if a.assigned[client] == nil {
		list, err := catalog.AssignmentsOf(a.view, client)
		if err != nil {
			return found, false, err
		}

		a.assigned[client] = make(map[uint32]catalog.Assignment, len(list))
		for _, one := range list {
			a.assigned[client][one.Policy] = one
		}
	}

	found, ok = a.assigned[client][number]
	return found, ok, nil
}

// summarizeClients lists the first few clients, followed by the number of the rest.
func summarizeClients(clients []string) string {
	const maxShown = 5
	if len(clients) <= maxShown {
		return strings.Join(clients, ", ")
	}
	return fmt.Sprintf("%s and %d more", strings.Join(clients[:maxShown], ", "), len(clients)-maxShown)
}
