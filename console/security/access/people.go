package access

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/admin/keys"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

func listLogins(r *page.Request) (any, error) {
	return page.Load(r, pb.NewKeysClient(r.Conn).ListLogins, &pb.ListLoginsRequest{})
}

func endLogin(r *page.Request) (page.Done, error) {
	ended, err := pb.NewKeysClient(r.Conn).EndLogin(r.Context(), &pb.EndLoginRequest{Id: r.Get("id")})
	return page.Done{
		Message: "Ended a login of " + ended.GetPerson() + ". The credential stays valid.", Command: page.Command("key", "logout", r.Get("id")),
	}, err
}

// areaRoles is one row of the roles table. Patterns holds a list for each role from read to admin: the name patterns for which a
// principal has that role in Area.
type areaRoles struct {
	Area     access.Area
	Patterns [][]string
}

func rolesOf(types serve.Types, grants []string) (table []areaRoles, _ error) {
	p := new(access.Principal)
	for _, text := range grants {
		g, err := access.ParseGrant(text)
		if err != nil {
			return nil, err
		}
		p.Grants = append(p.Grants, g)
	}

	for _, area := range types.Areas() {
		row := areaRoles{Area: area}
		for _, role := range []access.Role{access.Read, access.Send, access.Consume, access.Write, access.Admin} {
			row.Patterns = append(row.Patterns, patterns(types, p, role, area))
		}
		table = append(table, row)
	}
	return table, nil
}

// patterns returns the name patterns for which p has role in area.
func patterns(types serve.Types, p *access.Principal, role access.Role, area access.Area) (list []string) {
	for _, g := range p.Grants {
		g.Role = role
		g.Area = area

		// Some areas have no names, or not all roles.
		if _, err := types.ParseGrant(g.String()); err == nil && p.Covers(g) && !slices.Contains(list, g.Pattern) {
			list = append(list, g.Pattern)
		}
	}

	if slices.Contains(list, "*") {
		return []string{"*"}
	}
	return list
}

func showRoles(r *page.Request) (any, error) {
	me, err := page.Load(r, pb.NewKeysClient(r.Conn).WhoAmI, &pb.WhoAmIRequest{})
	if err != nil {
		return nil, err
	}

	roles, err := rolesOf(r.Types, me.Grants)
	return struct {
		*pb.Identity
		Roles []areaRoles
	}{me, roles}, err
}
