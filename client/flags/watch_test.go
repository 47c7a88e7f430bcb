package flags_test

import (
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/client/flags"
	"github.com/holdfastdb/holdfast/client/internal/fakeclient"
	"github.com/holdfastdb/holdfast/client/limits"
	"github.com/holdfastdb/holdfast/internal/conn/fake"
)

// cluster is a fake cluster that hands each watch stream to the test, which sends the updates in place of the node.
type cluster struct {
	*fake.Cluster
	watches chan watch
	keys    chan string // idempotency keys of writes
}

type watch struct {
	*pb.WatchRequest
	node   string
	stream pb.Flags_WatchServer
}

// send returns when the client has handled the update.
func (w watch) send(u *pb.Update) {
	w.stream.Send(u)
	synctest.Wait()
}

type node struct {
	pb.UnimplementedFlagsServer
	c    *cluster
	name string
}

func (n node) Watch(req *pb.WatchRequest, stream pb.Flags_WatchServer) error {
	if req.Project == "" {
		return status.Error(codes.InvalidArgument, "no project")
	}

	select {
	case n.c.watches <- watch{req, n.name, stream}:
	case <-stream.Context().Done():
	}

	<-stream.Context().Done()
	return nil
}

// Put records the idempotency key, and fails the first call as if its response had been lost. The write gets revision 6, and
// the test decides when the watch delivers it.
func (n node) Put(ctx context.Context, req *pb.PutRequest) (*pb.Item, error) {
	n.c.keys <- fmt.Sprint(metadata.ValueFromIncomingContext(ctx, "idempotency-key"))
	if len(n.c.keys) == 1 {
		return nil, status.Error(codes.DeadlineExceeded, "lost")
	}
	return &pb.Item{Key: req.Project + "/" + req.Env, Revision: 6}, nil
}

func inCluster(t *testing.T, test func(*testing.T, *cluster)) {
	synctest.Test(t, func(t *testing.T) {
		c := &cluster{fake.New(t, "a", "b", "c"), make(chan watch), make(chan string, 3)}
		for name, n := range c.Nodes {
			n.Flags = node{c: c, name: name}
		}
		test(t, c)
	})
}

func flag(key, variant string) []*pb.Item {
	return []*pb.Item{{Kind: "flag", Key: key, Definition: `{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"` + variant + `"}`}}
}

// startWatch returns a flag set at revision 5, in which the flag f is on, and the server side of its watch.
func (c *cluster) startWatch() (*flags.Set, watch) {
	f := fakeclient.Dial(c.Cluster, 0).Flags().Set("shop", nil)
	f.Revision()
	w := <-c.watches
	w.send(&pb.Update{Snapshot: true, Revision: 5, Items: flag("f", "on")})
	return f, w
}

func TestWatchFailsOverFromFaultyNode(t *testing.T) {
	sends := func(u *pb.Update) func(*cluster, *flags.Set, watch) {
		return func(_ *cluster, _ *flags.Set, w watch) { w.send(u) }
	}

	off := flag("f", "off")
	for name, fault := range map[string]func(*cluster, *flags.Set, watch){
		"dead": func(c *cluster, _ *flags.Set, w watch) { c.Nodes[w.node].Stop() },
		"silent in an update": func(_ *cluster, _ *flags.Set, w watch) {
			w.send(&pb.Update{FromRevision: 5, Revision: 6, Items: off, More: true})
			time.Sleep(8 * time.Second)
		},
		"behind": func(c *cluster, f *flags.Set, w watch) {
			go f.WaitFor(c.T.Context(), 6)
			time.Sleep(5 * time.Second)
			w.send(&pb.Update{FromRevision: 5, Revision: 5})
		},
		"isolated":                  sends(&pb.Update{FromRevision: 5, Revision: 5, Isolated: true}),
		"gap":                       sends(&pb.Update{FromRevision: 6, Revision: 7, Items: off}),
		"old snapshot":              sends(&pb.Update{Snapshot: true, Revision: 4, Items: off}),
		"change of another cluster": sends(&pb.Update{FromRevision: 5, Revision: 6, Items: off, ClusterId: "other"}),
	} {
		t.Run(name, func(t *testing.T) {
			inCluster(t, func(t *testing.T, c *cluster) {
				f, first := c.startWatch()
				fault(c, f, first)

				began := time.Now()
				w := <-c.watches
				if w.node == first.node || w.Revision != 5 || time.Since(began) > 100*time.Millisecond {
					t.Errorf("moved from %s to %s after %v at revision %d, want another node at once, at 5", first.node, w.node, time.Since(began), w.Revision)
				}

				w.send(&pb.Update{FromRevision: 5, Revision: 6, Items: flag("g", "on")})
				equal(t, f.Status(t.Context()), flags.Status{Ready: true, Revision: 6})
				equal(t, f.Bool(t.Context(), "f", false, nil), true)
			})
		})
	}
}

func TestSnapshotIsAppliedOnlyWhenComplete(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		f, w := c.startWatch()
		values := func() (on string) {
			for _, key := range []string{"f", "g", "h"} {
				if f.Bool(t.Context(), key, false, nil) {
					on += key
				}
			}
			return on
		}

		w.send(&pb.Update{ClusterId: "new", Snapshot: true, Revision: 2, Items: flag("g", "on"), More: true})
		equal(t, values(), "f")
		w.send(&pb.Update{ClusterId: "new", Snapshot: true, Revision: 2, Items: flag("h", "on")})
		equal(t, values(), "gh")
		w.send(&pb.Update{ClusterId: "new", FromRevision: 2, Revision: 3, Items: []*pb.Item{{Kind: "flag", Key: "g"}}})
		equal(t, values(), "h")
	})
}

func TestKillAppliesToUnparsableDefinition(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		f, w := c.startWatch()
		w.send(&pb.Update{FromRevision: 5, Revision: 6, Items: []*pb.Item{{Kind: "flag", Key: "f", Definition: `{"new":1}`, KilledVariant: "off"}}})
		equal(t, f.Bool(t.Context(), "f", true, nil), false)
	})
}

func TestWatchesAreSharedPerClientAndSpreadAcrossNodes(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		used := make(map[string]bool)
		for range 60 { // the probability that a node is never chosen is below 1e-10
			cl := fakeclient.Dial(c.Cluster, 0)
			equal(t, cl.Flags().Set("shop", nil), cl.Flags().Set("shop", &flags.SetOptions{Env: "default"}))
			cl.Flags().Set("shop", nil).Revision()
			used[(<-c.watches).node] = true
			cl.Close()
		}

		equal(t, len(used), 3)
	})
}

func TestEvaluationBlocksOnlyDuringStartWait(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		cl := fakeclient.Dial(c.Cluster, 0)
		began := time.Now()
		time.AfterFunc(time.Second, func() { (<-c.watches).stream.Send(&pb.Update{Snapshot: true, Revision: 1, Items: flag("base", "on")}) })
		equal(t, cl.Flags().Set("slow", &flags.SetOptions{File: "testdata/flags.json"}).Bool(t.Context(), "base", false, nil), true)

		for range 3 {
			equal(t, cl.Flags().Set("silent", nil).BoolDetails(t.Context(), "f", true, nil).ErrorCode, flags.CodeNotReady)
		}

		equal(t, errors.Is(cl.Flags().Set("", nil).WaitFor(t.Context(), 0), client.ErrInvalid), true)
		cl.Close()
		equal(t, cl.Flags().Set("closed", nil).Bool(t.Context(), "f", true, nil), true)
		equal(t, cl.Flags().Set("closed", nil).WaitFor(t.Context(), 0), client.ErrClosed)
		equal(t, time.Since(began), 3*time.Second)
	})
}

// A rollout must keep advancing during an outage, and stop at its final percentage (see thomaspoignant/go-feature-flag#4630).
func TestRolloutFollowsShardTimeDuringOutage(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		f, w := c.startWatch()
		users := func() string {
			var on []int
			for i := range 40 {
				if f.Bool(t.Context(), "ramp", false, flags.Context{"targetingKey": fmt.Sprint("user-", i)}) {
					on = append(on, i)
				}
			}
			return fmt.Sprint(on)
		}

		start := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli()
		w.send(&pb.Update{FromRevision: 5, Revision: 6, TimeMs: start, Items: []*pb.Item{{Kind: "flag", Key: "ramp", Definition: `{
			"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off","rollout":{"variant":"on","mode":"linear",
			"steps":[{"at":"2030-01-01T00:00:00Z","percent":0},{"at":"2030-01-01T00:01:00Z","percent":25}]}}`}}})
		equal(t, users(), "[]")
		w.send(&pb.Update{FromRevision: 6, Revision: 6, TimeMs: start + 30_000})

		half := users()
		w.send(&pb.Update{FromRevision: 6, Revision: 6, TimeMs: start})
		equal(t, users(), half)

		for _, n := range c.All() {
			n.Stop()
		}

		for _, d := range []time.Duration{time.Minute, 9 * time.Minute} {
			time.Sleep(d)
			equal(t, users(), "[16 22 25 29 33 34 35 36 38 39]")
		}

		equal(t, errors.Is(f.Status(t.Context()).Err, client.ErrUnavailable), true)
	})
}

func TestOfflineClientUsesFilesUntilNodeResponds(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		ctx := t.Context()
		cache := filepath.Join(t.TempDir(), "missing", "cache")
		start := func(addr string) (*client.Client, *flags.Set) {
			cl, err := client.Dial(ctx, client.Config{Addrs: []string{addr}, Dial: c.Dial, AllowOffline: true})
			if err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { cl.Close() })
			return cl, cl.Flags().Set("shop", &flags.SetOptions{File: "testdata/flags.json", CacheFile: cache})
		}
		cl, f := start("late")
		equal(t, f.String(ctx, "banner", "none", nil), "a")
		_, err := cl.Limits().Check(ctx, limits.Request{Client: "ann"})
		equal(t, errors.Is(err, client.ErrUnavailable), true)
		_, err = cl.Sessions().Validate(ctx, "token", nil)
		equal(t, errors.Is(err, client.ErrUnavailable), true)

		c.Mu.Lock()
		c.Nodes["late"] = c.Nodes["a"]
		c.Mu.Unlock()
		w := <-c.watches
		time.Sleep(2 * time.Second)
		_, err = cl.Limits().Check(ctx, limits.Request{Client: "ann"})
		equal(t, err, nil)
		w.send(&pb.Update{Snapshot: true, Revision: 1, Items: flag("f", "on")})
		equal(t, f.String(ctx, "banner", "none", nil), "none")
		killed := flag("f", "on")
		killed[0].KilledVariant = "off"
		w.send(&pb.Update{FromRevision: 1, Revision: 2, Items: killed})
		cl.Close()

		_, f = start("never")
		equal(t, f.Bool(ctx, "f", true, nil), false)
	})
}

func TestWriteRetriesReuseIdempotencyKey(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		f := fakeclient.Dial(c.Cluster, 0).Flags().Set("shop", &flags.SetOptions{Env: "test"})
		for range 2 {
			item, err := f.Put(t.Context(), "f", flags.Boolean(true), nil)
			if err != nil {
				t.Fatal(err)
			}
			equal(t, item.Key, "shop/test")
		}

		if first, retry, next := <-c.keys, <-c.keys, <-c.keys; first != retry || first == next {
			t.Errorf("got %s, %s and %s, want only the first two equal", first, retry, next)
		}
	})
}

func TestWriteReturnsWhenEvaluationsSeeIt(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		f, w := c.startWatch()
		began := time.Now()
		time.AfterFunc(time.Second/2, func() { w.stream.Send(&pb.Update{FromRevision: 5, Revision: 6, Items: flag("f", "off")}) })

		_, err := f.Put(t.Context(), "f", flags.Boolean(false), nil)
		equal(t, err, nil)
		equal(t, f.Bool(t.Context(), "f", true, nil), false)
		equal(t, time.Since(began), time.Second/2)
	})
}

func TestWriteSucceedsIfWatchLags(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		f, _ := c.startWatch()
		began := time.Now()

		_, err := f.Put(t.Context(), "f", flags.Boolean(false), nil)
		equal(t, err, nil)
		equal(t, time.Since(began).Truncate(time.Second), 2*time.Second)
	})
}

func TestFirstEvaluationSkipsNodeThatLacksEarlierWrite(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		f := fakeclient.Dial(c.Cluster, 0).Flags().Set("shop", nil)
		_, err := f.Put(t.Context(), "f", flags.Boolean(false), nil)
		equal(t, err, nil)

		synctest.Wait()
		select {
		case <-c.watches:
			t.Fatal("the write started a watch")
		default:
		}

		value := make(chan bool)
		go func() { value <- f.Bool(t.Context(), "f", true, nil) }()
		(<-c.watches).send(&pb.Update{Snapshot: true, Revision: 5, Items: flag("f", "on")})
		(<-c.watches).send(&pb.Update{Snapshot: true, Revision: 6, Items: flag("f", "off")})
		equal(t, <-value, false)
	})
}

func TestRolloutRevertsAfterClockCorrection(t *testing.T) {
	inCluster(t, func(t *testing.T, c *cluster) {
		f, w := c.startWatch()
		start := time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC).UnixMilli()
		w.send(&pb.Update{FromRevision: 5, Revision: 6, TimeMs: start, Items: []*pb.Item{{Kind: "flag", Key: "launch", Definition: `{
			"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off",
			"rollout":{"variant":"on","steps":[{"at":"2030-01-01T00:00:00Z","percent":100}]}}`}}})
		equal(t, f.Bool(t.Context(), "launch", false, nil), true)
		w.send(&pb.Update{FromRevision: 6, Revision: 6, TimeMs: start - 3_600_000})
		equal(t, f.Bool(t.Context(), "launch", true, nil), false)
		w.send(&pb.Update{FromRevision: 6, Revision: 6, TimeMs: start, Isolated: true})
		equal(t, f.Bool(t.Context(), "launch", true, nil), false)
	})
}

func TestIsolatedNodeIsLastResortForInitialRules(t *testing.T) {
	isolated := func(revision uint32) *pb.Update {
		return &pb.Update{Snapshot: true, Revision: revision, Isolated: true}
	}

	for name, nodes := range map[string][]*pb.Update{
		"another has a leader": {isolated(1), {Snapshot: true, Revision: 2}},
		"none has a leader":    {isolated(1), isolated(2), isolated(1)},
		"others are silent":    {isolated(2)},
	} {
		t.Run(name, func(t *testing.T) {
			inCluster(t, func(t *testing.T, c *cluster) {
				f := fakeclient.Dial(c.Cluster, 0).Flags().Set("shop", nil)
				first := make(chan flags.Status)
				go func() { first <- f.Status(t.Context()) }()

				for _, u := range nodes {
					(<-c.watches).send(u)
				}

				equal(t, (<-first).Revision, 2)
			})
		})
	}
}
