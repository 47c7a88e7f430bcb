package beanstalk

import (
	"testing"

	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestIDsAndReservesSurviveSplit(t *testing.T) {
	for step, reached := 1, true; reached; step++ {
		withServer(t, func(_ *testing.T, fx *fixture) {
			fired := fx.cluster.BeforeStep(step, func(uint32) { fx.cluster.SplitAt(fx.cluster.ShardForKey(defaultTube).ID, routing.Slot(defaultTube)) })
			producer := fx.dial()
			worker := fx.dial()
			worker.send("reserve")

			id := producer.put(1, 0, 60)
			worker.expect(reservedReply(id))
			worker.do("touch "+id, "TOUCHED")
			worker.do("bury "+id+" 1", "BURIED")
			producer.do("kick 5", "KICKED 1")
			worker.do("reserve-job "+id, reservedReply(id))
			producer.send("reserve")
			worker.send("quit")
			producer.expect(reservedReply(id))
			producer.wantLines("stats", "current-jobs-reserved: 1", "total-jobs: 1")
			producer.do("delete "+id, "DELETED")
			reached = fired()
		})
	}
}
