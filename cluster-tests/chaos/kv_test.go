package chaos

import (
	"testing"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// This is a short form of the kind "redis" of TestChaos.
func TestRedisPortIsLinearizableUnderFaults(t *testing.T) {
	testenv.Slow(t)
	s := readSettings(t)
	runUntilConclusive(t, redisKind, func(t *testing.T, tail int) *Result {
		p := s.plan(redisKind, 3)
		p.Kinds = []string{"pause-leader", "partition-leader", "split-kill-leader"}
		p.Seed = s.seed
		p.Heartbeat = lanHeartbeat
		p.Dir = artefacts(t, s.dir, redisKind)
		p.TailSteps = tail
		return Run(t, *p)
	})
}
