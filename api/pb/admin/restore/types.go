package restore

import (
	"fmt"
	"slices"
	"strings"
)

// DataType is a part of a backup that can be restored by itself.
type DataType struct {
	Name string
	// ID is the number of its state machine. API keys are records of the catalog.
	ID uint8
}

// DataTypes returns all parts, ordered by number.
func DataTypes() []DataType {
	return []DataType{{"limits", 1}, {"keys", 2}, {"sessions", 3}, {"queues", 4}, {"links", 6}, {"flags", 7}, {"audit", 8}, {"approvals", 9}}
}

// TypeIDs returns the numbers of data types, in ascending order.
func TypeIDs(names []string) (ids []uint8, _ error) {
	var known []string
	for _, t := range DataTypes() {
		if known = append(known, t.Name); slices.Contains(names, t.Name) {
			ids = append(ids, t.ID)
		}
	}
	for _, name := range names {
		if !slices.Contains(known, name) {
			return nil, fmt.Errorf("no data type %.64q: use %s", name, strings.Join(known, ", "))
		}
	}
	return ids, nil
}

// TypeNames is the inverse of TypeIDs.
func TypeNames(ids []uint8) (names []string) {
	for _, t := range DataTypes() {
		if slices.Contains(ids, t.ID) {
			names = append(names, t.Name)
		}
	}
	return names
}
