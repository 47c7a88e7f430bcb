package sim

import (
	"context"
	"testing"
	"time"
)

func TestIdleClientFailsOverToRecentlyJoinedNodes(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		first := s.list()[0]
		time.Sleep(2 * time.Second) // until the client is watching the cluster map
		s.addServer().start()
		s.addServer().start()

		ctx, cancel := context.WithTimeout(s.t.Context(), startTimeout)
		defer cancel()

		s.must(s.WaitHealthy(ctx)) // usually returns before the client's next periodic refresh of the cluster map
		first.kill()
		s.fill("q", 1)
	})
}
