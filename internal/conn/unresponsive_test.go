package conn_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	corepb "github.com/holdfastdb/holdfast/api/pb/core"
	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
	"github.com/holdfastdb/holdfast/internal/sleep"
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
			t.Errorf("got %v, want the second response of n1", err)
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
			t.Errorf("got %v, want the response of n2", err)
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
				t.Errorf("got %v after %v, want the response of n4 within %v", err, took, most)
			}
		}
	})
}

// behindDeadAddresses returns a client that tries some nodes only after many configured addresses at which nothing runs, because
// these nodes were late once. They must be the first ones of the cluster. death is what a connection to such an address does.
func behindDeadAddresses(t *testing.T, f *fake.Cluster, death func(context.Context) error, late ...string) *client.Client {
	f.Mu.Lock()
	for _, name := range late {
		f.Nodes[name].Flags = putter{put: staySilent}
	}
	f.Mu.Unlock()

	cfg := client.Config{Addrs: f.Seeds()}
	for i := range 14 {
		cfg.Addrs = append(cfg.Addrs, fmt.Sprint("dead", i))
	}

	cfg.Dial = func(ctx context.Context, addr string) (net.Conn, error) {
		if strings.HasPrefix(addr, "dead") {
			return nil, death(ctx)
		}
		return f.Dial(ctx, addr)
	}

	c, err := client.Dial(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })

	for range late {
		ctx, cancel := context.WithTimeout(t.Context(), 3*time.Second)
		_, err := flagspb.NewFlagsClient(c.Conn()).Put(ctx, &flagspb.PutRequest{})
		cancel()
		if status.Code(err) != codes.DeadlineExceeded {
			t.Fatalf("got %v, want no response", err)
		}
	}
	return c
}

// believing returns a function that makes a map name one leader for all shards.
func believing(leader string, term uint64) func(*corepb.ClusterMapResponse) {
	return func(m *corepb.ClusterMapResponse) {
		for _, s := range m.Shards {
			s.Leader = leader
			s.Term = term
		}
	}
}

func TestTheNewLeaderIsFoundBehindManyDeadAddresses(t *testing.T) {
	deaths := map[string]func(context.Context) error{
		"refusing": func(context.Context) error { return syscall.ECONNREFUSED },
		"silent":   staySilent,
	}

	for name, death := range deaths {
		t.Run(name+", and no other node responds", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := fake.New(t, "n1", "n2", "n3")
				c := behindDeadAddresses(t, f, death, "n1", "n2", "n3")
				for _, change := range [][2]string{{"n1", "n2"}, {"n2", "n3"}} {
					f.Lead(1, change[1])
					f.Lead(2, change[1])
					f.Nodes[change[0]].Stop()
					if _, err := c.Limits().Check(t.Context(), subject(1)); err != nil {
						t.Errorf("got %v, want the response of %s", err, change[1])
					}
				}
			})
		})

		t.Run(name+", and another node responds with an old map", func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				f := fake.New(t, "n1", "n2", "n3")
				c := behindDeadAddresses(t, f, death, "n1", "n2")

				f.Mu.Lock()
				f.Nodes["n2"].Stale, f.Nodes["n3"].Stale = believing("n2", 2), believing("n1", 1)
				f.Mu.Unlock()

				f.Lead(1, "n2")
				f.Lead(2, "n2")
				f.Nodes["n1"].Stop()
				if _, err := c.Limits().Check(t.Context(), subject(1)); err != nil {
					t.Errorf("got %v, want the response of n2", err)
				}
			})
		})
	}
}

func TestARejectedCredentialAtASecondNodeDoesNotDecideAWrite(t *testing.T) {
	rejects := func(context.Context) error { return fake.CallError(t, codes.Unauthenticated, "UNAUTHENTICATED") }
	isSlow := func(context.Context) error {
		time.Sleep(3 * time.Second)
		return nil
	}

	cases := map[string]struct {
		first func(context.Context) error
		want  error
	}{"slow": {isSlow, nil}, "silent": {staySilent, client.ErrOutcomeUnknown}, "rejecting": {rejects, client.ErrUnauthenticated}}

	for name, c := range cases {
		synctest.Test(t, func(t *testing.T) {
			if err := twoNodes(t, c.first, rejects)(conn.Keyed); !errors.Is(err, c.want) {
				t.Errorf("the first node is %s: got %v, want %v", name, err, c.want)
			}
		})
	}
}

func TestAnExpensiveCallThatSkipsADeadNodeRunsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := fake.New(t, "n1", "n2")
		var runs atomic.Int32
		f.Nodes["n2"].Flags = putter{put: func(ctx context.Context) error {
			runs.Add(1)
			return sleep.For(ctx, 6*time.Second)
		}}

		c := connect(f, 0).Conn().(*conn.Conn)
		f.Nodes["n1"].Stop()
		synctest.Wait()

		_, err := conn.Call(t.Context(), c, conn.ExpensiveLasting, flagspb.NewFlagsClient(c).Put, &flagspb.PutRequest{})
		if err != nil || runs.Load() != 1 {
			t.Errorf("got %v after %d runs, want one that succeeds", err, runs.Load())
		}
	})
}
