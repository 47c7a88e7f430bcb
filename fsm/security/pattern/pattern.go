// Package pattern matches names against grant patterns. A command that looks up its row by id carries the client's patterns, so
// that the shard can authorize the row's name in the same step.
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
