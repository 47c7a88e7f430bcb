package process

import (
	"fmt"
	"log/slog"
)

// A node does not start with fewer than minFiles file descriptors, and warns with fewer than fewFiles.
const minFiles, fewFiles = 256, 4096

const raiseFiles = "raise it with 'ulimit -n 65536', LimitNOFILE=65536 in systemd, or --ulimit nofile=65536 in Docker"

// checkFiles checks the limit of a process with the given number of nodes. Go has already raised the soft limit to the
// hard one.
func checkFiles(limit, nodes int, log *slog.Logger) error {
	if limit < minFiles*nodes {
		return fmt.Errorf("the limit of open files is %d, but at least %d are needed: %s", limit, minFiles*nodes, raiseFiles)
	}
	if limit < fewFiles {
		log.Warn("the limit of open files allows only few connections: "+raiseFiles, "limit", limit, "connections", divide(limit/nodes).grpc)
	}
	return nil
}

// share says how the file descriptors of a process are divided, so that no part can use those of another. The rest is
// for the logs of the databases, connections to other nodes, and gossip.
type share struct {
	tables           int // open tables of each of the two databases
	grpc, http, peer int // busy connections
	foreign          int // open connections of all foreign protocols
}

// minTables is the minimum that Pebble needs, and maxTables is enough for databases of any size.
const minTables, maxTables = 64, 1000

// divide divides the given number of file descriptors.
func divide(files int) share {
	tables := min(max(files/8, minTables), maxTables)
	rest := max(files-2*tables, 0)
	return share{tables: tables, grpc: max(rest/5, 1), http: max(rest/5, 1), peer: max(rest/10, 1), foreign: max(rest/6, 1)}
}
