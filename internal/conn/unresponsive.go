package conn

import (
	"slices"
	"sync"
	"time"
)

// unresponsiveTTL is the age after which add drops a node from the list. By then the cluster map shows a dead node as down.
const unresponsiveTTL = 30 * time.Second

// unresponsiveNodes remembers which nodes recently failed to respond, so that they are tried last. There can be several, for
// example when a zone loses power.
type unresponsiveNodes struct {
	mu     sync.Mutex
	recent []unresponsiveNode // oldest first
}

type unresponsiveNode struct {
	addr string
	at   time.Time
}

// add records that the node at addr did not respond.
func (u *unresponsiveNodes) add(addr string) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.recent = slices.DeleteFunc(u.recent, func(old unresponsiveNode) bool { return old.addr == addr || time.Since(old.at) > unresponsiveTTL })
	u.recent = append(u.recent, unresponsiveNode{addr, time.Now()})
}

// moveToEnd reorders addrs in place so that unresponsive nodes come last, with the most recent failure at the very end.
func (u *unresponsiveNodes) moveToEnd(addrs []string) []string {
	u.mu.Lock()
	defer u.mu.Unlock()

	for _, node := range u.recent {
		if i := slices.Index(addrs, node.addr); i >= 0 {
			addrs = append(slices.Delete(addrs, i, i+1), node.addr)
		}
	}
	return addrs
}
