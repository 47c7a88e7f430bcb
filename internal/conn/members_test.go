package conn_test

import (
	"context"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

func onWatch(f *fake.Cluster, watch func(corepb.Data_WatchNodesServer) error) {
	f.Mu.Lock()
	defer f.Mu.Unlock()
	f.Nodes["n1"].Watch = watch
}

func TestWatchNodesRefreshesMapOnlyIfAddressesChange(t *testing.T) {
	for _, test := range []struct {
		addrs   []string
		fetches int
	}{
		{addrs: []string{"n1"}, fetches: 0},
		{addrs: []string{"n1", "joined"}, fetches: 1},
		{addrs: []string{"moved"}, fetches: 1},
	} {
		withConn(t, func(t *testing.T, f *fake.Cluster, _ *conn.Conn) {
			onWatch(f, func(st corepb.Data_WatchNodesServer) error {
				err := st.Send(&corepb.WatchNodesResponse{GrpcAddrs: test.addrs})
				<-st.Context().Done()
				return err
			})

			before := f.MapRequests()
			time.Sleep(10 * time.Second)
			if got := f.MapRequests() - before; got != test.fetches {
				t.Errorf("%v: got %d fetches, want %d", test.addrs, got, test.fetches)
			}
		})
	}
}

func TestWatchNodesBacksOffUnlessStreamClosedCleanly(t *testing.T) {
	for code, want := range map[codes.Code]int32{
		codes.OK: 98, codes.Unavailable: 4, codes.Unimplemented: 4, codes.Unauthenticated: 4, codes.ResourceExhausted: 4,
	} {
		withConn(t, func(t *testing.T, f *fake.Cluster, _ *conn.Conn) {
			var streams atomic.Int32
			onWatch(f, func(corepb.Data_WatchNodesServer) error {
				streams.Add(1)
				return status.Error(code, "because")
			})

			time.Sleep(20500 * time.Millisecond)
			if got := streams.Load(); got != want {
				t.Errorf("%v: got %d streams in 20 seconds, want %d", code, got, want)
			}
		})
	}
}

func TestANodeThatHasLeftIsNoLongerDialled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1", "n2")
		var dials atomic.Int32
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			dials.Add(1)
			return f.Dial(ctx, addr)
		}
		c, err := conn.Dial(t.Context(), conn.Config{Addrs: []string{"n1"}, Dial: dial})
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		f.Nodes["n2"].Stop()
		f.Mu.Lock()
		f.Nodes["n1"].Stale = func(m *corepb.ClusterMapResponse) { m.Nodes = m.Nodes[:1] }
		f.Mu.Unlock()

		time.Sleep(2 * time.Minute)
		early := dials.Swap(0)
		time.Sleep(time.Minute)
		if late := dials.Load(); early < 2 || late != 0 {
			t.Errorf("got %d dials in the first two minutes and %d in the third, want several and none", early, late)
		}
	})
}
