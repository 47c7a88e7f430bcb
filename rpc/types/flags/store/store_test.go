package store

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/flags"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
)

var shop = ID{"shop", "default"}

// slowNode delays commands and updates to the node's copy of the flags, so that writers race.
type slowNode struct {
	serve.Node
	delay time.Duration
}

func (n slowNode) Do(ctx context.Context, group uint32, calls []fsm.Call) (fsm.FrameOutcome, error) {
	time.Sleep(n.delay)
	return n.Node.Do(ctx, group, calls)
}

func (n slowNode) SyncCatalog() error {
	time.Sleep(n.delay)
	return nil
}

func (slowNode) Broadcast(context.Context, string, []byte) bool { return true }

type testStore struct {
	*Store
	t     *testing.T
	leave chan struct{} // closed to simulate the shutdown of the node
}

// withStores runs a test in virtual time, with two stores on one catalog.
func withStores(t *testing.T, test func(t *testing.T, fast, slow testStore)) {
	synctest.Test(t, func(t *testing.T) {
		c := servetest.New(t, nil, serve.Type{Catalog: flags.Definitions(), Open: func(serve.Env) (*serve.Service, error) { return &serve.Service{}, nil }})
		t.Cleanup(c.Close)

		open := func(delay time.Duration) testStore {
			leave := make(chan struct{})
			table := new(serve.Table)
			t.Cleanup(table.Close)

			s, err := Open(serve.Env{Table: table, Node: slowNode{c, delay}, Log: slog.New(slog.DiscardHandler), Closing: leave})
			if err != nil {
				t.Fatal(err)
			}
			return testStore{s, t, leave}
		}

		test(t, open(time.Millisecond), open(20*time.Millisecond))
	})
}

// putRequest returns a request for a boolean flag. If prerequisite is not empty, the flag depends on the flag with that key.
func putRequest(key string, description any, prerequisite string) *pb.PutRequest {
	if prerequisite != "" {
		prerequisite = `,"prerequisites":[{"flag":"` + prerequisite + `","variant":"on"}]`
	}
	return &pb.PutRequest{Project: "shop", Key: key, Definition: fmt.Sprintf(
		`{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"on","description":"%v"%s}`, description, prerequisite)}
}

// noError fails the test if a call returned an error.
func (s testStore) noError(_ any, err error) {
	s.t.Helper()
	if err != nil {
		s.t.Error(err)
	}
}

func (s testStore) put(key string, description any) {
	s.t.Helper()
	s.noError(s.Put(s.t.Context(), putRequest(key, description, ""), eval.Flag))
}

func (s testStore) delete(key string) {
	s.t.Helper()
	s.noError(s.Delete(s.t.Context(), &pb.DeleteRequest{Project: "shop", Key: key}, eval.Flag))
}

// watch starts a watch. The returned function checks the summary of the next update or, if want is "UNAVAILABLE", that the
// watch ends with that error.
func (s testStore) watch(revision uint32, cluster string) func(want string) {
	ctx := s.t.Context()
	messages := make(chan string)
	ended := make(chan string, 1)
	go func() {
		ended <- serve.KindOf(s.Watch(ctx, &pb.WatchRequest{Project: "shop", Revision: revision, ClusterId: cluster}, func(u *pb.Update) error {
			select {
			case messages <- summary(u):
			case <-ctx.Done():
			}
			return ctx.Err()
		})).Reason
	}()

	return func(want string) {
		s.t.Helper()
		var got string
		if want == serve.Unavailable.Reason {
			got = <-ended
		} else {
			got = <-messages
		}

		if got != want {
			s.t.Errorf("got %q, want %q", got, want)
		}
	}
}

// summary formats an update as "FROM-TO [snapshot] KEY... [more]".
func summary(u *pb.Update) string {
	text := fmt.Sprint(u.FromRevision, "-", u.Revision)
	if u.Snapshot {
		text += " snapshot"
	}

	for _, item := range u.Items {
		if text += " " + item.Key; item.Definition == "" {
			text += ":deleted"
		}
	}

	if u.More {
		text += " more"
	}
	return text
}

func TestParallelWritersGetNoConflicts(t *testing.T) {
	withStores(t, func(t *testing.T, fast, slow testStore) {
		fast.put("base", "")
		var writers sync.WaitGroup
		for i := range 30 {
			s := []testStore{fast, slow}[i%2]
			writers.Go(func() { s.put("shared", i) })
			writers.Go(func() { s.noError(s.Put(t.Context(), putRequest(fmt.Sprint(i), i, "base"), eval.Flag)) })
		}
		writers.Wait()

		if set, err := slow.Current(t.Context(), shop); err != nil || set.Revision() != 61 || set.Len(eval.Flag) != 32 {
			t.Errorf("got revision %d with %d flags, error %v; want 61 with 32", set.Revision(), set.Len(eval.Flag), err)
		}
	})
}

func TestSlowWriterIsNotStarved(t *testing.T) {
	withStores(t, func(t *testing.T, fast, slow testStore) {
		fast.put("hot", "")
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		var flood sync.WaitGroup
		flood.Go(func() {
			for i := 0; ctx.Err() == nil; i++ {
				fast.put("hot", i)
			}
		})

		slow.noError(slow.Kill(ctx, &pb.KillRequest{Project: "shop", Key: "hot"}, ""))
		slow.noError(slow.Put(ctx, putRequest("top", "", "hot"), eval.Flag))
		cancel()
		flood.Wait()

		if got, err := fast.Item(shop, eval.Name{Kind: eval.Flag, Key: "hot"}); got.GetKilledVariant() != "off" {
			t.Errorf("got %v, error %v; want a killed flag", got, err)
		}
	})
}

func TestStaleWriteIsRevalidated(t *testing.T) {
	put := func(req *pb.PutRequest) func(testStore) error {
		return func(s testStore) error {
			_, err := s.Put(s.t.Context(), req, eval.Flag)
			return err
		}
	}

	deleteB := func(s testStore) error {
		_, err := s.Delete(s.t.Context(), &pb.DeleteRequest{Project: "shop", Key: "b"}, eval.Flag)
		return err
	}

	needB := put(putRequest("a", "", "b"))
	swap := putRequest("a", "new", "")
	swap.Revision = new(uint32(1))

	for want, race := range map[string][2]func(testStore) error{
		"cycle": {needB, put(putRequest("b", "", "a"))}, "is used by": {needB, deleteB},
		"does not exist": {deleteB, needB}, "has revision 3": {put(swap), put(swap)},
	} {
		withStores(t, func(t *testing.T, fast, slow testStore) {
			slow.put("a", "")
			slow.put("b", "")
			won := make(chan error)

			go func() { won <- race[0](fast) }()
			if lost, won := race[1](slow), <-won; won != nil || !strings.Contains(fmt.Sprint(lost), want) {
				t.Errorf("got the errors %v and %v, want none and %q", won, lost, want)
			}
		})
	}
}

func TestLaggingNodeCatchesUpBeforeResponding(t *testing.T) {
	withStores(t, func(t *testing.T, fast, slow testStore) {
		fast.put("a", 1)
		slow.noError(slow.Get(t.Context(), &pb.GetRequest{Project: "shop", Key: "a"}, eval.Flag))
		fast.put("a", 2)
		if got, err := slow.Put(t.Context(), putRequest("a", 1, ""), eval.Flag); got.GetRevision() != 3 {
			t.Errorf("got %v, error %v; want revision 3", got, err)
		}
	})
}

func TestWatchResumesWithDeltaOrSnapshot(t *testing.T) {
	withStores(t, func(_ *testing.T, s, _ testStore) {
		want := s.watch(0, "")
		want("0-0 snapshot")
		s.put("a", strings.Repeat("x", maxUpdateBytes))
		want("0-1 snapshot a")
		s.put("b", "")
		s.put("c", "")
		s.delete("b")
		want("1-2 b")
		want("2-4 c b:deleted") // the missed revisions are coalesced into one update
		want("4-4")             // heartbeat

		s.watch(2, "small")("2-4 c b:deleted")
		s.watch(5, "small")("UNAVAILABLE")
		want = s.watch(5, "another cluster")
		want("0-4 snapshot a more")
		want("0-4 snapshot c")

		time.Sleep(91 * 24 * time.Hour) // the tombstone of b expires
		s.put("a", "")
		s.watch(3, "small")("0-5 snapshot a c")
	})
}

func TestStalledWatcherIsDisconnected(t *testing.T) {
	withStores(t, func(t *testing.T, s, _ testStore) {
		start := time.Now()
		s.watch(0, "")("UNAVAILABLE")
		want := s.watch(0, "")
		synctest.Wait()

		close(s.leave)
		want("UNAVAILABLE")
		if got := time.Since(start); got != stallTimeout {
			t.Errorf("got %v, want %v: the stall timeout of the first watch, and no delay for the watch on a closing node", got, stallTimeout)
		}
	})
}

func TestChangesReturnsWholeRevisions(t *testing.T) {
	withStores(t, func(t *testing.T, s, _ testStore) {
		s.noError(s.Apply(t.Context(), &pb.ApplyRequest{Project: "shop", Document: fmt.Sprintf(`{"flags":{"a":%s,"b":%[1]s}}`, putRequest("", "", "").Definition)}))
		s.delete("a")

		for after, want := range []int{2, 1, 0} {
			if got, err := s.Changes(shop, uint32(after), 1); err != nil || len(got) != want {
				t.Errorf("after %d: got %v, error %v; want %d changes", after, got, err, want)
			}
		}
	})
}

// fixedTimeNode is a node whose shard time does not advance.
type fixedTimeNode struct {
	serve.Node
	now fsm.Time
}

func (n fixedTimeNode) Now(uint32) fsm.Time { return n.now }

func TestNowIgnoresJitterButFollowsClockCorrection(t *testing.T) {
	var s Store
	for _, step := range []struct{ node, want fsm.Time }{{3_600_000, 3_600_000}, {5000, 5000}, {4900, 5000}, {5100, 5100}} {
		s.node = fixedTimeNode{now: step.node}
		if got := s.Now().UnixMilli(); got != int64(step.want) {
			t.Errorf("node at %d: got %d, want %d", step.node, got, step.want)
		}
	}
}

func TestUncompilableFlagCanBeKilled(t *testing.T) {
	withStores(t, func(t *testing.T, s, _ testStore) {
		s.put("f", 1)
		s.noError(s.command(t.Context(), serve.NonIdempotentCaller(s.node), flags.OpCommit, &pb.Commit{
			Set: shop.String(), Base: 1,
			Edits: []*pb.Edit{{Item: storedName(eval.Name{Kind: eval.Flag, Key: "f"}), Definition: `{"new":1}`}},
		}))

		s.noError(s.Kill(t.Context(), &pb.KillRequest{Project: "shop", Key: "f"}, ""))
		set, _ := s.Set(shop)
		if got := set.Evaluate("f", nil, s.Now()); got.Variant != "off" || set.Revision() != 3 {
			t.Errorf("got %+v at revision %d, want off at 3", got, set.Revision())
		}
	})
}
