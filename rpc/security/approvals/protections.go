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
)

// maxOwnProtections keeps a tenant from using up the cluster's protections, each of which takes two persons to remove.
const maxOwnProtections = 100

var areas = map[string]access.Area{
	change.Flag: access.Flags, change.Policy: access.Limits, change.Envoy: access.Limits, change.SessionPolicy: access.Sessions,
}

// grantFor returns the grant that gives a role for a name or pattern of a kind.
func grantFor(role access.Role, kind, name string) access.Grant {
	if parts := strings.SplitN(name, "/", 3); kind == change.Flag && len(parts) == 3 {
		name = parts[0] + "/" + parts[1]
	}
	if _, err := access.ParseGrant("read:*:" + name); err != nil || kind == change.SessionPolicy {
		name = "*"
	}
	return access.Grant{Role: role, Area: areas[kind], Pattern: name}
}

// checkPerson refuses callers who could be anyone, including the approver.
func checkPerson(p *access.Principal) error {
	if p.Person == "" {
		return serve.Errorf(serve.PermissionDenied, "approvals need a credential that belongs to a person: use an API key")
	}
	return nil
}

func checkProtection(caller *access.Principal, q *pb.Protection) error {
	if areas[q.Kind] == "" {
		return serve.Invalidf("kind %.40q: use flag, policy, envoy or session-policy", q.Kind)
	}
	if _, err := access.ParseGrant("read:*:" + q.Pattern); err != nil {
		return serve.Invalidf("%v", err)
	}
	if q.Kind == change.Flag && strings.Count(q.Pattern, "/") < 2 && !strings.HasSuffix(q.Pattern, "*") {
		return serve.Invalidf("pattern %q matches no flag: use PROJECT/ENV/KEY, or a prefix followed by *", q.Pattern)
	}
	if g := grantFor(access.Admin, q.Kind, q.Pattern); !caller.Covers(g) {
		return serve.Deny(caller, g.Role, g.Area, g.Pattern)
	}
	return checkPerson(caller)
}

func (s service) protect(ctx context.Context, q *pb.Protection) (*pb.Protection, error) {
	if err := checkProtection(access.From(ctx), q); err != nil {
		return nil, err
	}

	select {
	case s.protecting <- struct{}{}:
		defer func() { <-s.protecting }()
	case <-ctx.Done():
		return nil, ctx.Err()
	}

	if err := s.checkShare(ctx, q); err != nil {
		return nil, err
	}
	return serve.InCatalog[pb.Protection](ctx, s.Node, state.TypeID, state.OpProtect, q)
}

// checkShare returns an error if the caller is a tenant, and has too many protections besides q.
func (s service) checkShare(ctx context.Context, q *pb.Protection) error {
	caller := access.From(ctx)
	if caller.MayAll(access.Admin, areas[q.Kind], "") {
		return nil
	}

	tenant := cmp.Or(caller.FounderGrants, caller)
	r, err := serve.InCatalog[pb.Protections](ctx, s.Node, state.TypeID, state.OpProtections, &pb.ListProtectionsRequest{})
	own := slices.DeleteFunc(r.GetProtections(), func(p *pb.Protection) bool {
		return !tenant.Covers(grantFor(access.Admin, p.Kind, p.Pattern)) || (p.Kind == q.Kind && p.Pattern == q.Pattern)
	})
	if len(own) >= maxOwnProtections {
		return fsm.Errorf(fsm.Exhausted, "the names of %s already have %d protections: replace some by a pattern", tenant.Name, len(own))
	}
	return err
}

func (s service) unprotect(ctx context.Context, q *pb.Protection) (*pb.Protection, error) {
	if err := checkProtection(access.From(ctx), q); err != nil {
		return nil, err
	}

	list, err := protectionsOf(ctx, s.Node, q.Kind)
	if err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(list, func(p *pb.Protection) bool { return p.Pattern == q.Pattern }) {
		return nil, fsm.Errorf(fsm.NotFound, "no protection %s %q", q.Kind, q.Pattern)
	}

	if err := change.Announce(ctx, func() (*change.Plan, error) {
		return &change.Plan{
			Kind: q.Kind, Edits: []change.Edit{{Noun: "protection", Name: q.Pattern, Before: change.JSON(q), Message: q}},
			Affects: func() []string { return []string{q.Pattern} }, // a pattern matches itself
		}, nil
	}); err != nil {
		return nil, err
	}
	return serve.InCatalog[pb.Protection](ctx, s.Node, state.TypeID, state.OpUnprotect, q)
}

func (s service) listProtections(ctx context.Context, q *pb.ListProtectionsRequest) (*pb.Protections, error) {
	r, err := serve.InCatalog[pb.Protections](ctx, s.Node, state.TypeID, state.OpProtections, q)
	return &pb.Protections{Protections: slices.DeleteFunc(r.GetProtections(), func(p *pb.Protection) bool {
		return !access.From(ctx).Covers(grantFor(access.Read, p.Kind, p.Pattern))
	})}, err
}
