package frames

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/fsm"
)

func TestSmallFrameOfQueriesIsCompletedByTheShardsCallback(t *testing.T) {
	node := &leader{}
	st := newStream(local(t.Context()), newServer(t, node))
	get := &pb.Op{Type: toyType, Method: toyGet}

	// The unknown operation in the middle is not sent to the shard.
	st.handleFrame(&pb.PackedFrame{Id: 5, Client: clientID, Shard: 1, Query: true, Ops: packed(get, &pb.Op{Type: 77}, get)})
	if len(node.queries) != 2 {
		t.Fatalf("the shard got the queries %v, want two", node.queries)
	}

	node.onResults([]fsm.Result{{Body: []byte("a")}, {Body: []byte("b")}}, fsm.Applied{Index: 9}, nil)
	if len(st.queue) != 1 {
		t.Fatalf("got %d responses when the callback returned, want 1", len(st.queue))
	}

	got := st.queue[0]
	if got.Id != 5 || got.Index != 9 || string(got.Results[0].Response) != "a" || got.Results[1].Code == 0 || string(got.Results[2].Response) != "b" {
		t.Errorf("got %v", &got.FrameResponse)
	}
	st.handlers.Wait()
}

func TestFailedQueriesCanBeRetried(t *testing.T) {
	for err, want := range map[error]pb.FrameError_Reason{
		fsm.ErrClosed:         pb.FrameError_REASON_UNAVAILABLE,
		fsm.ErrOutcomeUnknown: pb.FrameError_REASON_UNAVAILABLE,
	} {
		node := &leader{}
		st := newStream(local(t.Context()), newServer(t, node))
		st.handleFrame(&pb.PackedFrame{Client: clientID, Shard: 1, Query: true, Ops: packed(&pb.Op{Type: toyType, Method: toyGet})})

		node.onResults(nil, fsm.Applied{}, err)
		st.handlers.Wait()
		if got := st.queue[0].Error.GetReason(); got != want {
			t.Errorf("%v: got %v, want %v", err, got, want)
		}
	}
}
