// Package access defines principals, roles and grants. Listeners authenticate a request to a Principal, and package serve
// authorizes the request against that principal's grants.
package access

import (
	"errors"
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Role is a set of permissions. Roles are only partially ordered, so compare them with Includes. They are stored by name.
type Role uint8

// The roles.
const (
	Read    Role = iota + 1
	Send         // adds tasks, samples, events or notifications, but cannot read, consume or change existing ones
	Consume      // reads and leases tasks, and reports on its own leases; only for the area Queues
	Write
	Admin
)

// Includes reports whether r allows everything that other does. Admin includes Write, Write includes Send and Consume, and Consume
// includes Read.
func (r Role) Includes(other Role) bool {
	return r == other || r == Admin || (r == Write && other != Admin) || (r == Consume && other == Read)
}

// String returns the name of the role in grants.
func (r Role) String() string {
	switch r {
	case Read:
		return "read"
	case Send:
		return "send"
	case Consume:
		return "consume"
	case Write:
		return "write"
	case Admin:
		return "admin"
	}
	return "none"
}

// ParseRole parses "read", "send", "consume", "write" or "admin".
func ParseRole(name string) (Role, error) {
	for r := Read; r <= Admin; r++ {
		if r.String() == name {
			return r, nil
		}
	}
	return 0, fmt.Errorf("unknown role %q: use read, send, consume, write or admin", name)
}

// Area is a data type, or a part of the cluster's administration.
type Area string

// Areas that several packages refer to. A new data type needs no constant here, because its serve.Type declares its area.
const (
	Everything Area = "*"
	Limits     Area = "limits"
	Sessions   Area = "sessions"
	Links      Area = "links"
	Flags      Area = "flags"
	Queues     Area = "queues"
	Cluster    Area = "cluster" // members, shards and metrics
	Keys       Area = "keys"    // credentials
	Audit      Area = "audit"
)

// HasNames reports whether a grant in this area can be restricted to particular resource names.
func (a Area) HasNames() bool { return a != Cluster && a != Keys && a != Audit }

// maxPatternBytes is the longest pattern of a grant, in bytes.
const maxPatternBytes = 512

// Grant gives a role for the names in an area that match a pattern.
type Grant struct {
	Role Role
	Area Area
	// Pattern is a name, or a prefix followed by "*".
	Pattern string
}

// ParseGrant parses ROLE, ROLE:AREA or ROLE:AREA:PATTERN, such as "write:flags:shop/*". Omitted parts default to "*". It accepts
// unknown areas, because a certificate may refer to an area from a later version; see serve.Types.ParseGrant.
func ParseGrant(text string) (Grant, error) {
	parts := append(strings.SplitN(text, ":", 3), "*", "*")
	role, err := ParseRole(parts[0])
	if err != nil {
		return Grant{}, err
	}

	g := Grant{Role: role, Area: Area(parts[1]), Pattern: parts[2]}
	if g.Area == "" {
		return Grant{}, errors.New("the area of a grant is empty: use ROLE:AREA, such as read:flags")
	}
	if g.Role == Consume && g.Area != Queues {
		return Grant{}, errors.New("the role consume exists only for the area queues: use consume:queues")
	}
	if !g.Area.HasNames() && g.Pattern != "*" {
		return Grant{}, fmt.Errorf("the area %s has no names: use %s:%s", g.Area, g.Role, g.Area)
	}

	if g.Pattern == "" || len(g.Pattern) > maxPatternBytes || !utf8.ValidString(g.Pattern) ||
		strings.ContainsFunc(g.Pattern, unicode.IsControl) || strings.Contains(strings.TrimSuffix(g.Pattern, "*"), "*") {
		return Grant{}, fmt.Errorf("invalid pattern %.80q: use a name, or a prefix followed by *", g.Pattern)
	}
	return g, nil
}

// String returns the form that ParseGrant reads.
func (g Grant) String() string { return g.Role.String() + ":" + string(g.Area) + ":" + g.Pattern }

func (g Grant) applies(role Role, area Area) bool {
	return g.Role.Includes(role) && (g.Area == area || g.Area == Everything)
}

func (g Grant) matches(name string) bool { return g.Pattern == name || g.includes(name) }

// includes reports whether the pattern matches all names that begin with prefix.
func (g Grant) includes(prefix string) bool {
	patternPrefix, wild := strings.CutSuffix(g.Pattern, "*")
	return wild && strings.HasPrefix(prefix, patternPrefix)
}
