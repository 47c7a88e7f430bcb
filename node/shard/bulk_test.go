package shard

import (
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"pgregory.net/rapid"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/node/linger"
)

const smallBody, largeBody = 50, 200 << 10

func frameOf(client byte, seq uint64, body int) *fsm.Frame {
	return &fsm.Frame{Client: [16]byte{client}, Seq: seq, Calls: []fsm.Call{{Body: make([]byte, body)}}}
}

// nextClients dequeues the frames for the next log entry and returns their client IDs.
func nextClients(q *frameQueue) (clients []byte) {
	taken, _ := q.next()
	for _, w := range taken {
		clients = append(clients, w.frame.Client[0])
	}
	return clients
}

func TestSmallFramesOvertakeThrottledBulkFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := newFrameQueue(new(linger.Gate))
		expect := func(when string, clients ...byte) {
			t.Helper()
			if got := nextClients(q); !slices.Equal(got, clients) {
				t.Fatalf("%s: the entry has frames of the clients %v, want %v", when, got, clients)
			}
		}

		err := offer(q, frameOf(9, 1, smallBody))
		for client := range byte(4) {
			err = errors.Join(err, offer(q, frameOf(1+client, 1, largeBody)))
		}

		if err = errors.Join(err, offer(q, frameOf(8, 1, smallBody))); err != nil {
			t.Fatal(err)
		}

		expect("first", 9, 8)
		expect("after the small frames", 1)
		expect("while a bulk entry is in flight")
		q.bulkDone(3 * time.Millisecond)
		time.Sleep(5 * time.Millisecond)
		expect("during the cooldown")
		time.Sleep(2 * time.Millisecond)
		expect("after the cooldown", 2)
		time.Sleep(bulkThrottleWindow)
		expect("without small frames", 3)
		expect("without small frames", 4)
	})
}

func TestFullBulkQueueStillAcceptsSmallFrames(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		q := newFrameQueue(new(linger.Gate))
		var err error
		for seq := uint64(1); err == nil; seq++ {
			err = offer(q, frameOf(1, seq, largeBody))
		}

		time.Sleep(2 * standingQueueAfter)
		if small := offer(q, frameOf(2, 1, smallBody)); !errors.Is(err, fsm.ErrOverloaded) || small != nil {
			t.Errorf("the last bulk frame got %v and a small frame got %v, want ErrOverloaded and no error", err, small)
		}
	})
}

func TestClientFramesStayInOrderRegardlessOfSize(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		q := newFrameQueue(new(linger.Gate))
		var sent, proposed [4]uint64
		take := func() {
			taken, _ := q.next()
			for _, w := range taken {
				client := w.frame.Client[0]
				if proposed[client]++; w.frame.Seq != proposed[client] {
					t.Fatalf("client %d: frame %d is proposed in the place of frame %d", client, w.frame.Seq, proposed[client])
				}
			}
		}

		t.Repeat(map[string]func(*rapid.T){
			"submit": func(t *rapid.T) {
				client := rapid.ByteRange(1, 3).Draw(t, "client")
				sent[client]++
				body := rapid.SampledFrom([]int{smallBody, bulkFrameBytes, largeBody}).Draw(t, "body")
				if err := q.submit(frameOf(client, sent[client], body), nil, nil); err != nil {
					t.Fatal(err)
				}
			},
			"take":     func(*rapid.T) { take() },
			"end bulk": func(*rapid.T) { q.bulk.inflight = 0 },
		})

		for range q.arrivals {
			q.bulk.inflight = 0
			take()
		}

		if proposed != sent || len(q.bulk.clients) > 0 {
			t.Fatalf("proposed %v of %v frames, and %d clients are still counted", proposed, sent, len(q.bulk.clients))
		}
	})
}
