package flags_test

import (
	"testing"
	"time"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func TestUsageReportIsRetriedOnlyIfRejected(t *testing.T) {
	for outcome, want := range map[string]int{"counted": 0, "unknown": 0, "rejected": 1} {
		t.Run(outcome, func(t *testing.T) {
			inCluster(t, func(t *testing.T, c *cluster) {
				f, _ := c.startWatch()
				for name := range c.Nodes {
					switch outcome {
					case "unknown":
						c.SetReaction(name, fake.Always(fake.NoResponse))
					case "rejected":
						c.SetReaction(name, fake.Reject(corepb.FrameError_REASON_NOT_LEADER, ""))
					}
				}

				f.Bool(t.Context(), "f", false, nil)
				time.Sleep(59 * time.Second)
				equal(t, len(c.ReceivedFrames()), 0)
				time.Sleep(time.Minute)
				equal(t, len(c.ReceivedFrames()) > 0, true)

				before := c.ExecutedCount()
				for name := range c.Nodes {
					c.SetReaction(name, c.Execute)
				}

				time.Sleep(5 * time.Minute)
				equal(t, c.ExecutedCount()-before, want)
			})
		})
	}
}
