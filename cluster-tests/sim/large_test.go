package sim

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/holdfastdb/holdfast/internal/testenv"
)

// largePayload returns 128 KiB of incompressible pseudorandom data, seeded with n.
func largePayload(n int) []byte {
	payload := make([]byte, 128<<10)
	_, _ = rand.NewChaCha8([32]byte{byte(n), byte(n >> 8)}).Read(payload) // never fails
	return payload
}

// enqueueLarge adds tasks with large payloads, and appends their ids to ids.
func (o *operator) enqueueLarge(ids []string, tasks int) []string {
	o.t.Helper()
	for range tasks {
		id, err := o.sdk.Queues().Enqueue(o.t.Context(), "large", "", largePayload(len(ids)), nil)
		o.must(err)
		ids = append(ids, id)
	}
	return ids
}

// logLength returns the number of Raft log entries that a server retains for the first shard.
func (o *operator) logLength(s *server) uint64 {
	g, _ := s.running().Node.Group(1)
	status := g.Status()
	return status.Last - status.First + 1
}

func TestLargeEntriesAreTruncatedEarlyUnlessReplicaLags(t *testing.T) {
	operate(t, Options{Nodes: 3, Shards: 1}, func(o *operator) {
		const tasks, maxKept = 64, 24 // at most 2 MiB arrive between two log truncations
		ids := o.enqueueLarge(nil, tasks)
		time.Sleep(time.Second)

		for _, s := range o.list() {
			if n := o.logLength(s); n > maxKept {
				t.Errorf("%s keeps %d entries that all replicas have, want at most %d", s.name, n, maxKept)
			}
		}

		o.must(o.list()[2].stop())
		o.enqueueLarge(ids, tasks)
		time.Sleep(10 * time.Second)

		for _, s := range o.list()[:2] {
			if n := o.logLength(s); n < tasks {
				t.Errorf("%s keeps %d entries while a replica is down, want the %d that it lacks", s.name, n, tasks)
			}
		}
	})
}

// The Raft logs retain only the last few tasks, so the state machines must have all earlier tasks on disk. Each round lengthens
// the delay between a log truncation and the power cut.
func TestLargeTasksSurvivePowerCutsOfAllNodes(t *testing.T) {
	testenv.Slow(t)
	for _, survivingPercent := range []int{0, 50} {
		t.Run(fmt.Sprintf("%d percent of unsynced data survive", survivingPercent), func(t *testing.T) {
			operate(t, Options{Nodes: 3, Shards: 1, Checksum: time.Hour}, func(o *operator) {
				var ids []string
				for round := range 6 {
					ids = o.enqueueLarge(ids, 16+round)
					time.Sleep(time.Duration(round) * time.Millisecond)

					for _, s := range o.list() {
						s.powerCut(survivingPercent)
					}

					for _, s := range o.list() {
						s.start()
					}
					o.awaitHealthy()
				}

				for n, id := range ids {
					task, err := o.sdk.Queues().Get(o.t.Context(), id)
					if err != nil || !bytes.Equal(task.Payload, largePayload(n)) {
						t.Fatalf("task %d is lost or has another payload: %v", n, err)
					}
				}
			})
		})
	}
}
