package beanstalk

import (
	"testing"

	"github.com/holdfastdb/holdfast/internal/protocol/routing"
)

func TestIDsAndReservesSurviveASplit(t *testing.T) {
	for step, reached := 1, true; reached; step++ {
		run(t, func(_ *testing.T, w *world) {
			fired := w.cluster.BeforeStep(step, func(uint32) { w.cluster.SplitAt(w.cluster.Of(defaultTube).ID, routing.Slot(defaultTube)) })
			producer := w.dial()
			worker := w.dial()
			worker.send("reserve")

			id := producer.put(1, 0, 60)
			worker.expect(reserved(id))
			worker.do("touch "+id, "TOUCHED")
			worker.do("bury "+id+" 1", "BURIED")
			producer.do("kick 5", "KICKED 1")
			worker.do("reserve-job "+id, reserved(id))
			producer.send("reserve")
			worker.send("quit")
			producer.expect(reserved(id))
			producer.has("stats", "current-jobs-reserved: 1", "total-jobs: 1")
			producer.do("delete "+id, "DELETED")
			reached = fired()
		})
	}
}
