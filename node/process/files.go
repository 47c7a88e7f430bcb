package process

import (
	"fmt"
	"log/slog"
)

// A node does not start with fewer than minFiles file descriptors, and warns with fewer than recommendedFiles.
const minFiles, recommendedFiles = 256, 4096

const adviceRaiseLimit = "raise it with 'ulimit -n 65536', LimitNOFILE=65536 in systemd, or --ulimit nofile=65536 in Docker"

// checkFileLimit checks the file descriptor limit of a process that runs the given number of nodes. The Go runtime has already
// raised the soft limit to the hard limit.
func checkFileLimit(limit, nodes int, log *slog.Logger) error {
	if limit < minFiles*nodes {
		return fmt.Errorf("the limit of open files is %d, but at least %d are needed: %s", limit, minFiles*nodes, adviceRaiseLimit)
	}
	if limit < recommendedFiles {
		log.Warn("the limit of open files allows only a few connections: "+adviceRaiseLimit, "limit", limit, "connections", newFileBudget(limit/nodes).grpc)
	}
	return nil
}

// fileBudget divides the process's file descriptors among its components, so that none can starve another. The remainder
// is for the write-ahead logs of the databases, connections to other nodes, and gossip.
type fileBudget struct {
	tables           int // open SSTables in each of the two Pebble databases (state and Raft log)
	grpc, http, peer int // busy connections of each listener
	thirdParty       int // open connections of all third-party protocols
}

// minTables is the smallest number of open SSTables that Pebble supports, and maxTables is enough for databases of any size.
const minTables, maxTables = 64, 1000

// newFileBudget returns the budget for the given number of file descriptors.
func newFileBudget(files int) fileBudget {
	tables := min(max(files/8, minTables), maxTables)
	rest := max(files-2*tables, 0)
	return fileBudget{tables: tables, grpc: max(rest/5, 1), http: max(rest/5, 1), peer: max(rest/10, 1), thirdParty: max(rest/6, 1)}
}
