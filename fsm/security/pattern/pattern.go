// Package pattern matches names against grant patterns. When a command identifies a row by id, only the shard knows the row's
// name. The command therefore carries the client's patterns, and the shard checks the name against them when it executes the
// command.
package pattern

import "strings"

// Allows reports whether name matches one of the patterns. A pattern is a name, or a prefix followed by "*". The empty list
// allows all names.
func Allows(patterns []string, name string) bool {
	for _, p := range patterns {
		if prefix, wild := strings.CutSuffix(p, "*"); p == name || (wild && strings.HasPrefix(name, prefix)) {
			return true
		}
	}
	return len(patterns) == 0
}
