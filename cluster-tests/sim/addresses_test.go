package sim

import (
	"context"
	"fmt"
	"testing"
	"time"
)

// After a restart at new addresses, the nodes know only the old addresses from the catalog. They must keep trying the
// addresses in --join until one responds, not only at startup.
func TestNodesRejoinAtNewAddressesInAnyStartOrder(t *testing.T) {
	withIdleCluster(t, 3, func(t *testing.T, _ context.Context, c *Cluster) {
		for i, s := range c.list() {
			if err := s.stop(); err != nil {
				t.Fatal(err)
			}
			s.ip = fmt.Sprintf("10.0.1.%d", i+1)
			s.join = []string{fmt.Sprintf("10.0.1.1:%d", gossipPort)}
		}

		first := c.list()[0]
		first.join = []string{}

		for _, s := range c.list()[1:] {
			s.start()
		}

		time.Sleep(20 * time.Second) // long enough for their first attempts to join to fail
		first.start()
		eventually(t, 30*time.Second, "all nodes serve at their new addresses", func() bool { return c.checkHealth() == nil })
	})
}
