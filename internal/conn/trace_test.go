package conn_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// With the frame's sequence number, one can look up in the shard's log whether the operation was executed.
func TestTraceOfAnUnknownOutcomeIdentifiesTheFrame(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "a")
		c := connect(f, time.Second)
		f.SetReaction("a", fake.Always(fake.NoResponse))

		ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
		defer cancel()

		trace := conn.Trace{Index: 7}
		_, err := c.Limits().Check(conn.WithTrace(ctx, &trace), requestForShard(1))
		if !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Fatal(err)
		}

		sent := f.ReceivedFrames()[0]
		if trace.Client != [16]byte(sent.Client) || trace.Seq != sent.Seq || trace.Shard != sent.Shard || trace.Index != 0 || !trace.Time.IsZero() {
			t.Errorf("got %+v for frame %d on shard %d", trace, sent.Seq, sent.Shard)
		}
	})
}

func TestTraceOfAnUnsentOperationIsZero(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "a")
		c := connect(f, time.Second)
		f.SetReaction("a", func(*pb.FrameRequest) fake.Reaction { return fake.NoResponse })

		blocked, stop := context.WithCancel(t.Context())
		first := startCheck(blocked, c, requestForShard(1)) // never completes, so the next call stays queued
		f.Await("a frame", func() bool { return len(f.ReceivedFrames()) == 1 })

		ctx, cancel := context.WithTimeout(t.Context(), 20*time.Millisecond)
		defer cancel()

		trace := conn.Trace{Index: 7}
		if _, err := c.Limits().Check(conn.WithTrace(ctx, &trace), requestForShard(1)); !errors.Is(err, client.ErrUnavailable) {
			t.Fatal(err)
		}
		if trace != (conn.Trace{}) {
			t.Errorf("got %+v, want a zero Trace", trace)
		}

		stop()
		if _, err := first.wait(t); !errors.Is(err, client.ErrOutcomeUnknown) {
			t.Error(err)
		}
	})
}
