package process

// share says how the file descriptors of a process are divided, so that no part can use those of another. The rest is
// for the logs of the databases, connections to other nodes, and gossip.
type share struct {
	tables           int // open tables of each of the two databases
	grpc, http, peer int // busy connections
	beanstalk        int // open connections
}

// minTables is the minimum that Pebble needs, and maxTables is enough for databases of any size.
const minTables, maxTables = 64, 1000

// divide divides the given number of file descriptors.
func divide(files int) share {
	tables := min(max(files/8, minTables), maxTables)
	rest := max(files-2*tables, 0)
	return share{tables: tables, grpc: max(rest/5, 1), http: max(rest/5, 1), peer: max(rest/10, 1), beanstalk: max(rest/6, 1)}
}
