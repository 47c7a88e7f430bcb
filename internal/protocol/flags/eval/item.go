// Package eval validates, compiles and evaluates feature flags. The SDK and the server share it, so both compute the same
// results. docs/types/flag-rules.md describes the format of definitions.
//
// Parse (parse.go) and ParseDocument (document.go) compile JSON into Items: flags, segments and settings. Set.With (set.go)
// combines items into a Set, and Set.Check (check.go) validates the references between them. Set.Evaluate (evaluate.go)
// evaluates a flag, and runs its JsonLogic rules in package logic. Set.Flagd (flagd.go) translates a set for flagd's providers.
//
// An evaluation depends only on the set, the context and the time that the caller passes, and is limited to a budget of steps.
// Sets and their items are immutable, apart from caches that are updated atomically, so any number of goroutines can
// evaluate flags without a lock.
package eval

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/jsonvalue"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval/logic"
)

// Kind is the kind of an item.
type Kind string

// The kinds of items.
const (
	Flag     Kind = "flag"
	Segment  Kind = "segment"
	Settings Kind = "settings"
)

// Name identifies an item in a set. The key of the settings is empty.
type Name struct {
	Kind Kind
	Key  string
}

func (n Name) String() string {
	if n.Key == "" {
		return string(n.Kind)
	}
	return fmt.Sprintf("%s %.*q", n.Kind, maxKeyBytes, n.Key)
}

// Error is a validation error in a definition, a document or an evaluation context.
type Error struct {
	Name         Name   // zero if the error is not in a single item
	Line, Column int    // 1-based; 0 if the source text is not available
	Pointer      string // JSON pointer into the parsed text or, for errors from Check, into the item's definition
	Message      string
}

func (e *Error) Error() string {
	parts := []string{e.Name.String(), "", fmt.Sprintf("%.1024s", e.Pointer), e.Message}
	if e.Line > 0 {
		parts[1] = fmt.Sprintf("line %d, column %d", e.Line, e.Column)
	}
	return strings.Join(slices.DeleteFunc(parts, func(s string) bool { return s == "" }), ": ")
}

// withPosition converts an error in text to an *Error with a line number.
func withPosition(name Name, text []byte, err error) error {
	e := &Error{Name: name, Message: err.Error()}
	if at, ok := errors.AsType[*jsonvalue.Error](err); ok {
		e.Pointer = at.Pointer
		e.Line = at.Line
		e.Column = at.Column
	}

	if e.Line == 0 {
		e.Line, e.Column = jsonvalue.Locate(text, e.Pointer)
	}
	return e
}

// Item is a compiled definition, made by Parse or ParseDocument. It must not change once it is in a Set; to set
// another Revision or Killed, copy the struct.
type Item struct {
	Name
	JSON     string // canonical: compact, with sorted keys and flagd's field names
	Revision uint32
	Killed   string // the variant that the kill switch serves, if it is on

	notes       *notes // nil if empty
	metadata    map[string]any
	refs        []reference
	memoryBytes int // see Set.Memory

	flag *flag       // set only for a flag
	rule *logic.Rule // set only for a segment
	// For the settings: whether percentage splits use the hash algorithm of flagd 0.15, and whether the project's in-process
	// OpenFeature providers do so too.
	oldSplit, providersUseOldSplit bool
	dependsOnTime                  bool // the item's rules or rollout read the clock
	rulesReadClock                 bool // the item's rules do
}

type notes struct {
	description string
	owners      []string
}

// reference is a reference to another item.
type reference struct {
	Name
	pointer string // JSON pointer to the reference in the definition
}

// Uses returns the segments and prerequisites that the item refers to directly.
func (it *Item) Uses() (names []Name) {
	for _, u := range it.refs {
		names = append(names, u.Name)
	}
	return names
}

// OffVariant returns the variant to serve when the kill switch is on or a prerequisite is not met, or "" if there is none.
func (it *Item) OffVariant() string {
	if it.flag == nil {
		return ""
	}
	return it.flag.offVariant
}

// Variants returns the sorted names of a flag's variants.
func (it *Item) Variants() (names []string) {
	if it.flag != nil {
		for _, v := range it.flag.variants {
			names = append(names, v.name)
		}
	}
	return names
}

// ValueOf returns the JSON of a variant's value, or "" if the flag has no such variant.
func (it *Item) ValueOf(variant string) string {
	if it.flag == nil || it.flag.variant(variant) == nil {
		return ""
	}
	return it.flag.variant(variant).json
}

// Owners returns the people or teams that are responsible for the item.
func (it *Item) Owners() []string { return slices.Clone(cmp.Or(it.notes, &notes{}).owners) }

// Description returns the item's description.
func (it *Item) Description() string { return cmp.Or(it.notes, &notes{}).description }

// Enabled reports whether the item is a flag in the state ENABLED, regardless of its kill switch.
func (it *Item) Enabled() bool { return it.flag != nil && it.flag.enabled }

// definition returns a new copy of the item's fields.
func (it *Item) definition() map[string]any {
	v, _ := jsonvalue.Parse([]byte(it.JSON), maxNesting) // it has been parsed before
	fields, _ := v.(map[string]any)
	return fields
}
