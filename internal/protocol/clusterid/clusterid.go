// Package clusterid parses and compares the IDs of recovered clusters. Such an ID has the form ORIGIN-NUMBER-PLAN: the
// original cluster ID, the sequence number of the recovery, and the code of the recovery plan.
package clusterid

import (
	"fmt"
	"strconv"
	"strings"
)

// ID is a parsed cluster id. A cluster that was never recovered has only an Origin.
type ID struct {
	Origin     string
	Recoveries uint64
	Plan       string
}

// Parse splits an id.
func Parse(id string) ID {
	if parts := strings.Split(id, "-"); len(parts) == 3 {
		if n, err := strconv.ParseUint(parts[1], 10, 64); err == nil {
			return ID{parts[0], n, parts[2]}
		}
	}
	return ID{Origin: id}
}

// Recovered returns a cluster's new id after it is recovered with the given plan.
func Recovered(id, plan string) string {
	old := Parse(id)
	return fmt.Sprintf("%s-%d-%s", old.Origin, old.Recoveries+1, plan)
}

// Replaces reports whether id identifies a later recovery of the cluster identified by old.
func Replaces(id, old string) bool {
	if id == old {
		return false
	}
	a := Parse(id)
	b := Parse(old)
	return a.Origin == b.Origin && a.Recoveries > b.Recoveries
}
