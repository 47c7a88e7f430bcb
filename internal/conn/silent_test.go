package conn_test

import (
	"context"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// putter is a node's service for flags. Put returns the error of the function.
type putter struct {
	flagspb.UnimplementedFlagsServer
	put func(context.Context) error
}

func (p putter) Put(ctx context.Context, _ *flagspb.PutRequest) (*flagspb.Item, error) {
	return &flagspb.Item{}, p.put(ctx)
}

func staySilent(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

// twoNodes starts n1 and n2, and returns a function that makes a call. The client calls n1 first.
func twoNodes(t *testing.T, n1, n2 func(context.Context) error) func(conn.Effect) error {
	f := fake.New(t, "n1", "n2")
	f.Mu.Lock()
	f.Nodes["n1"].Flags, f.Nodes["n2"].Flags = putter{put: n1}, putter{put: n2}
	f.Mu.Unlock()
	c := connect(f, 0).Conn().(*conn.Conn)
	return func(effect conn.Effect) error {
		_, err := conn.Call(t.Context(), c, effect, flagspb.NewFlagsClient(c).Put, &flagspb.PutRequest{})
		return err
	}
}

func TestALateCallIsNotSentToASilentNodeTwice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var calls atomic.Int32
		failsOnce := func(context.Context) error {
			if calls.Add(1) > 1 {
				return nil
			}
			time.Sleep(3 * time.Second) // until the client has also called n2
			return fake.CallError(t, codes.Unavailable, "UNAVAILABLE")
		}
		call := twoNodes(t, failsOnce, staySilent)
		if err := call(conn.Keyed); err != nil {
			t.Errorf("got %v, want the second answer of n1", err)
		}
	})
}

func TestTheNextCallAvoidsANodeThatWasSilentUntilTheDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		call := twoNodes(t, staySilent, func(context.Context) error { return nil })
		if err := call(conn.NotIdempotent); err == nil {
			t.Fatal("a call to a silent node succeeded")
		}
		if err := call(conn.NotIdempotent); err != nil {
			t.Errorf("got %v, want the answer of n2", err)
		}
	})
}

func TestALateCallGetsPastSeveralSilentNodes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1", "n2", "n3", "n4")
		f.Mu.Lock()
		for _, node := range f.Nodes {
			node.Flags = putter{put: staySilent}
		}
		f.Nodes["n4"].Flags = putter{put: func(context.Context) error { return nil }}
		f.Mu.Unlock()
		c := connect(f, 0).Conn().(*conn.Conn)
		for _, most := range []time.Duration{8 * time.Second, time.Second} { // the second call remembers all three
			begin := time.Now()
			_, err := conn.Call(t.Context(), c, conn.Keyed, flagspb.NewFlagsClient(c).Put, &flagspb.PutRequest{})
			if took := time.Since(begin); err != nil || took > most {
				t.Errorf("got %v after %v, want the answer of n4 within %v", err, took, most)
			}
		}
	})
}
