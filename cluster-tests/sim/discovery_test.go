package sim

import (
	"context"
	"testing"
	"time"
)

func TestIdleClientFailsOverToRecentlyJoinedNodes(t *testing.T) {
	withWorker(t, 1, func(s *workerFixture) {
		first := s.list()[0]
		time.Sleep(2 * time.Second) // the client begins to watch
		s.addServer().start()
		s.addServer().start()

		ctx, cancel := context.WithTimeout(s.t.Context(), startTimeout)
		defer cancel()

		s.must(s.WaitHealthy(ctx)) // this usually ends before the next regular fetch of the map
		first.kill()
		s.fill("q", 1)
	})
}
