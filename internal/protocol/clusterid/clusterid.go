// Package clusterid relates the id of a recovered cluster to the ids that it had before. Such an id has the form
// ORIGIN-NUMBER-PLAN: the first id, the number of the recovery, and the code of its plan.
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

// Recovered returns the id that a cluster gets from a recovery.
func Recovered(id, plan string) string {
	old := Parse(id)
	return fmt.Sprintf("%s-%d-%s", old.Origin, old.Recoveries+1, plan)
}

// Replaces reports whether the cluster id comes from a later recovery of the cluster old.
func Replaces(id, old string) bool {
	if id == old {
		return false
	}
	a := Parse(id)
	b := Parse(old)
	return a.Origin == b.Origin && a.Recoveries > b.Recoveries
}
