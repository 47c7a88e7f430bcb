package approvals

import (
	"cmp"
	"context"
	"slices"
	"strings"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	"github.com/holdfastdb/holdfast/fsm"
	state "github.com/holdfastdb/holdfast/fsm/security/approvals"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/change"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
)

// maxTenantProtections keeps one tenant from exhausting the cluster's limit on protections, each of which takes two people to
// remove.
const maxTenantProtections = 100

var areaByKind = map[string]access.Area{
	change.Flag: access.Flags, change.Policy: access.Limits, change.Envoy: access.Limits, change.SessionPolicy: access.Sessions,
}

// grantFor returns the grant that gives role on a name or pattern of the given protection kind.
func grantFor(role access.Role, kind, name string) access.Grant {
	// A flag grant covers an environment (PROJECT/ENV), not a single flag.
	if parts := strings.SplitN(name, "/", 3); kind == change.Flag && len(parts) == 3 {
		name = parts[0] + "/" + parts[1]
	}
	if _, err := access.ParseGrant("read:*:" + name); err != nil || kind == change.SessionPolicy {
		name = "*"
	}
	return access.Grant{Role: role, Area: areaByKind[kind], Pattern: name}
}

// checkPerson rejects principals that are not tied to a person, because one person could then both request a change and approve it.
func checkPerson(p *access.Principal) error {
	if p.Person == "" {
		return serve.Errorf(serve.PermissionDenied, "approvals need a credential that belongs to a person: use an API key")
	}
	return nil
}

func checkProtection(caller *access.Principal, req *pb.Protection) error {
	if areaByKind[req.Kind] == "" {
		return serve.Invalidf("kind %.40q: use flag, policy, envoy or session-policy", req.Kind)
	}
	if _, err := access.ParseGrant("read:*:" + req.Pattern); err != nil {
		return serve.Invalidf("%v", err)
	}
	if req.Kind == change.Flag && strings.Count(req.Pattern, "/") < 2 && !strings.HasSuffix(req.Pattern, "*") {
		return serve.Invalidf("pattern %q matches no flag: use PROJECT/ENV/KEY, or a prefix followed by *", req.Pattern)
	}
	if g := grantFor(access.Admin, req.Kind, req.Pattern); !caller.Covers(g) {
		return serve.Deny(caller, g.Role, g.Area, g.Pattern)
	}
	return checkPerson(caller)
}

func (s service) protect(ctx context.Context, req *pb.Protection) (*pb.Protection, error) {
	if err := checkProtection(access.From(ctx), req); err != nil {
		return nil, err
	}

	select {
	case s.protectSem <- struct{}{}:
		defer func() { <-s.protectSem }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	if err := s.checkTenantLimit(ctx, req); err != nil {
		return nil, err
	}
	return serve.ExecuteInCatalog[pb.Protection](ctx, s.Node, state.TypeID, state.OpProtect, req)
}

// checkTenantLimit returns an error if the client is a tenant that has reached maxTenantProtections, not counting req.
func (s service) checkTenantLimit(ctx context.Context, req *pb.Protection) error {
	caller := access.From(ctx)
	if caller.MayAll(access.Admin, areaByKind[req.Kind], "") {
		return nil
	}

	tenant := cmp.Or(caller.FounderGrants, caller)
	resp, err := serve.ExecuteInCatalog[pb.Protections](ctx, s.Node, state.TypeID, state.OpProtections, &pb.ListProtectionsRequest{})
	own := slices.DeleteFunc(resp.GetProtections(), func(p *pb.Protection) bool {
		return !tenant.Covers(grantFor(access.Admin, p.Kind, p.Pattern)) || (p.Kind == req.Kind && p.Pattern == req.Pattern)
	})
	if len(own) >= maxTenantProtections {
		return fsm.Errorf(fsm.Exhausted, "the names of %s already have %d protections: replace some by a pattern", tenant.Name, len(own))
	}
	return err
}

func (s service) unprotect(ctx context.Context, req *pb.Protection) (*pb.Protection, error) {
	if err := checkProtection(access.From(ctx), req); err != nil {
		return nil, err
	}

	c, err := serve.BeginChange(ctx, s.Node, "unprotect")
	if err == nil && !c.Executed {
		err = s.announceUnprotect(ctx, req)
	}
	if err != nil {
		return nil, err
	}
	return calls.Decode[pb.Protection](c.Commit(ctx, calls.New(state.TypeID, state.OpUnprotect, &pb.Protection{Kind: req.Kind, Pattern: req.Pattern})))
}

// announceUnprotect submits the removal of a protection for approval.
func (s service) announceUnprotect(ctx context.Context, req *pb.Protection) error {
	list, err := protectionsOf(ctx, s.Node, req.Kind)
	if err != nil {
		return err
	}
	if !slices.ContainsFunc(list, func(p *pb.Protection) bool { return p.Pattern == req.Pattern }) {
		return fsm.Errorf(fsm.NotFound, "no protection %s %q", req.Kind, req.Pattern)
	}

	return change.Announce(ctx, func() (*change.Plan, error) {
		return &change.Plan{
			Kind: req.Kind, Edits: []change.Edit{{Noun: "protection", Name: req.Pattern, Before: change.JSON(req), Message: req}},
			Affects: func() []string { return []string{req.Pattern} }, // a pattern matches itself
		}, nil
	})
}

func (s service) listProtections(ctx context.Context, req *pb.ListProtectionsRequest) (*pb.Protections, error) {
	resp, err := serve.ExecuteInCatalog[pb.Protections](ctx, s.Node, state.TypeID, state.OpProtections, req)
	return &pb.Protections{Protections: slices.DeleteFunc(resp.GetProtections(), func(p *pb.Protection) bool {
		return !access.From(ctx).Covers(grantFor(access.Read, p.Kind, p.Pattern))
	})}, err
}
