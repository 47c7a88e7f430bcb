package logic

import (
	"cmp"
	"strconv"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
)

// version is a semantic version. Its numbers are kept as strings, because they may be arbitrarily large.
type version struct {
	core       [3]string
	prerelease string
}

// parseVersion parses a semantic version. It also accepts a leading v or V, and the short forms 1 and 1.2 if they have no prerelease
// or build suffix.
func parseVersion(value any) (v version, ok bool) {
	s, _ := value.(string)
	if n, ok := asNumber(value); ok {
		s = strconv.FormatFloat(n.f, 'g', -1, 64)
	}
	if s != "" && (s[0] == 'v' || s[0] == 'V') {
		s = s[1:]
	}

	s, build, hasBuild := strings.Cut(s, "+")
	s, prerelease, hasPrerelease := strings.Cut(s, "-")
	if (hasBuild && !validIdentifiers(build, true)) || (hasPrerelease && !validIdentifiers(prerelease, false)) {
		return v, false
	}

	v = version{[3]string{"0", "0", "0"}, prerelease}
	count := 0
	for part := range strings.SplitSeq(s, ".") {
		if count == len(v.core) || !isNumeric(part) || hasLeadingZero(part) {
			return v, false
		}
		v.core[count] = part
		count++
	}

	return v, count == len(v.core) || (!hasBuild && !hasPrerelease)
}

func isNumeric(s string) bool {
	return s != "" && !strings.ContainsFunc(s, func(r rune) bool { return r < '0' || r > '9' })
}

func hasLeadingZero(s string) bool { return len(s) > 1 && s[0] == '0' && isNumeric(s) }

func validIdentifiers(s string, allowLeadingZero bool) bool {
	const alphabet = "-0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz"
	for part := range strings.SplitSeq(s, ".") {
		if part == "" || strings.TrimLeft(part, alphabet) != "" || (!allowLeadingZero && hasLeadingZero(part)) {
			return false
		}
	}
	return true
}

func compareIdentifiers(a, b string) int {
	switch x, y := isNumeric(a), isNumeric(b); {
	case x && y && len(a) != len(b):
		return cmp.Compare(len(a), len(b))
	case x == y:
		return strings.Compare(a, b)
	case x:
		return -1
	}
	return 1
}

func (v version) compare(o version) int {
	for i := range v.core {
		if c := compareIdentifiers(v.core[i], o.core[i]); c != 0 {
			return c
		}
	}

	a := v.prerelease
	b := o.prerelease
	if a == "" || b == "" {
		return cmp.Compare(len(b), len(a)) // a release sorts after its prereleases
	}

	for a != "" && b != "" {
		var x, y string
		x, a, _ = strings.Cut(a, ".")
		y, b, _ = strings.Cut(b, ".")
		if c := compareIdentifiers(x, y); c != 0 {
			return c
		}
	}
	return cmp.Compare(len(a), len(b))
}

// relate applies a comparison operator of sem_ver to v and o. It returns a bool, or nil if the operator is unknown.
func (v version) relate(relation any, o version) any {
	switch c := v.compare(o); relation {
	case "=":
		return c == 0
	case "!=":
		return c != 0
	case "<":
		return c < 0
	case "<=":
		return c <= 0
	case ">":
		return c > 0
	case ">=":
		return c >= 0
	case "^":
		return v.core[0] == o.core[0]
	case "~":
		return v.core[0] == o.core[0] && v.core[1] == o.core[1]
	}

	return nil
}

func (*Machine) semVer(_ *node, args []any) any {
	a, okA := parseVersion(args[0])
	b, okB := parseVersion(args[2])
	if !okA || !okB || len(args) != 3 {
		return nil
	}
	return a.relate(args[1], b)
}

// checkSemVer rejects constant arguments with which sem_ver can never match.
func checkSemVer(args []node, pointer string) error {
	if len(args) != 3 {
		return jsonvalue.Errorf(pointer, "sem_ver needs a version, a comparison and a version")
	}
	if args[1].op == nil && (version{}).relate(args[1].value, version{}) == nil {
		return jsonvalue.Errorf(pointer+"/1", "unknown comparison %s; use =, !=, <, <=, >, >=, ^ or ~", Describe(args[1].value))
	}

	for _, i := range []int{0, 2} {
		if _, ok := parseVersion(args[i].value); !ok && args[i].op == nil {
			return jsonvalue.Errorf(jsonvalue.Element(pointer, i), "%s is not a semantic version", Describe(args[i].value))
		}
	}
	return nil
}
