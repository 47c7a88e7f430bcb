package leader

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/holdfastdb/holdfast/fsm/types/queues/outbox"
	state "github.com/holdfastdb/holdfast/fsm/types/queues/queuestate"
)

func TestLargeDeliveriesToOneShardAreConcurrencyLimited(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()

		var begun atomic.Int32
		m := &state.Message{Kind: &state.Message_Enqueue{Enqueue: &state.NewTask{Payload: make([]byte, 100_000)}}}
		do := func(_ context.Context, _ uint16, op uint8, _, r proto.Message) error {
			switch op {
			case outbox.OpRead:
				r.(*state.Delivery).Messages = []*state.Message{m}
			case outbox.OpDeliver:
				begun.Add(1)
				time.Sleep(time.Millisecond)
			}
			return nil
		}

		deliveries := (&term{Config: Config{Do: do}, ctx: ctx}).newDeliveries()
		for slot := range byte(5) {
			deliveries.Add(string([]byte{0, 0, 0, slot}))
		}

		for _, want := range []int32{2, 4, 5} {
			synctest.Wait()
			if got := begun.Load(); got != want {
				t.Errorf("got %d deliveries, want %d", got, want)
			}
			time.Sleep(time.Millisecond)
		}
	})
}
