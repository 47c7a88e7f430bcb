package suggest

import (
	"fmt"
	"math/rand/v2"
	"net/http"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/suggest"
	"github.com/holdfastdb/holdfast/internal/testenv"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/servetest"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/copies"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/index"
	"github.com/holdfastdb/holdfast/rpc/types/suggest/rank"
)

// setUnreadable makes reads fail on every shard, so that the node cannot revalidate its cached copies.
func (n *node) setUnreadable(unreadable bool) {
	for _, shard := range n.Shards {
		shard.Unreadable.Store(unreadable)
	}
}

func TestStaleCopyIsServedOnlyWithinMaxStale(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("lamp")
		n.report("searched", "lava", "ann")
		n.expect("la", "lamp")
		n.setUnreadable(true)
		n.advance(9 * time.Second)
		n.expect("la", "lamp", "&user=ann").wantJSON("age_ms", "9000")
		n.advance(2 * time.Second)
		n.runQuery("la").wantStatus(http.StatusServiceUnavailable)
		n.setUnreadable(false)
		n.advance(time.Second)
		n.expect("la", "lava|lamp", "&user=ann")
	})
}

func TestIdleCopyIsRefreshedBeforeItIsServed(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/settings", `{"max_stale":3600}`).wantStatus(http.StatusOK)
		n.expect("la", "")
		n.advance(90 * time.Second)
		n.add("lamp")
		n.expect("la", "lamp")
	})
}

// noGatherNode ignores HandleGather, so that a second cache does not replace the first one's peer handlers.
type noGatherNode struct{ serve.Node }

func (noGatherNode) HandleGather(string, func([]byte) ([]byte, error)) {}

// wantSameAsFreshCopy checks that the node's cached copy returns the same suggestions as a freshly loaded one.
func (n *node) wantSameAsFreshCopy(queries ...string) {
	n.t.Helper()
	env := n.env
	env.Node = noGatherNode{env.Node}
	indexes, err := index.Open(env)
	n.must(err)

	fresh := copies.New(env, indexes, 1<<30)
	defer fresh.Close()

	x, _ := indexes.Cached(n.index)
	c, err := fresh.Get(n.t.Context(), x)
	n.must(err)

	for _, text := range queries {
		req := &pb.SuggestQuery{Index: n.index, Q: text, Limit: rank.MaxLimit, Explain: true}
		got, err := pb.NewSuggestClient(n.Conn).Complete(n.t.Context(), req)
		n.must(err)

		rankQuery, _ := queryOf(req, time.Now())
		rankQuery.View = c.View
		rankQuery.Trends = c.Trends
		rankQuery.Rules = c.Rules
		rankQuery.Trending = 1

		want, _ := rank.Suggest(rankQuery)
		if !proto.Equal(&pb.Suggestions{Suggestions: got.Suggestions}, &pb.Suggestions{Suggestions: want}) {
			n.t.Fatalf("%q:\ngot  %v\nwant %v", text, got.Suggestions, want)
		}
	}
}

func TestIncrementallyUpdatedCopyEqualsFreshLoad(t *testing.T) {
	withNode(t, func(n *node) {
		rng := rand.New(rand.NewPCG(1, 0))
		text := func() string { return fmt.Sprintf("%c%c", 'a'+rng.IntN(2), 'a'+rng.IntN(20)) }
		for round := range 60 {
			n.setUnreadable(round%10 == 5)
			if round%15 == 7 {
				n.Split(1)
				n.PublishTopology()
			}

			n.add(fmt.Sprint(text(), "*", rng.IntN(100)), fmt.Sprint(text(), "*", rng.IntN(100)))
			n.report("searched", text(), userRange(0, 1+rng.IntN(30))...)
			n.post("/phrases:delete", object{"texts": []string{text()}}).wantStatus(http.StatusOK)

			for range rng.IntN(4) { // after two iterations, the partitions' change logs have expired
				n.advance(11 * time.Minute)
			}

			n.setUnreadable(false)
			n.advance(time.Second)
			n.wantSameAsFreshCopy("", "a", "b")
		}
	})
}

// fill imports phrases that need about 130 bytes each.
func (n *node) fill(count int) response {
	var list []object
	for i := range count {
		list = append(list, object{"text": fmt.Sprintf("phrase%012d", i)})
	}
	return n.post("/phrases", object{"phrases": list})
}

func TestOversizedIndexIsRejectedAndLargeOneDoesNotBlockSmallOne(t *testing.T) {
	withMemory(t, 1<<20, func(n *node) {
		n.fill(6000).wantStatus(http.StatusOK)
		n.fill(6000).wantStatus(http.StatusOK)
		n.fill(10_000).wantBody(http.StatusTooManyRequests, "--suggest-memory allows 1MiB")
		n.runQuery("p").wantJSON("suggestions.#", "10")

		n.index = "small"
		n.call("PUT", "/settings", "{}").wantStatus(http.StatusOK)
		n.add("lamp")
		n.expect("la", "lamp")
		n.index = "shop"
		n.runQuery("p").wantBody(http.StatusServiceUnavailable, "too little memory")
		n.advance(2 * time.Minute)
		n.runQuery("p").wantJSON("suggestions.#", "10")
	})
}

func TestLearnedPhrasesExpireAndDeletedIndexLeavesNoRows(t *testing.T) {
	testenv.Slow(t)
	withNode(t, func(n *node) {
		n.add("lamp")
		n.report("searched", "lava", userRange(0, 20)...)
		n.report("searched", "lake", "ann")
		n.expect("la", "lava|lamp")
		for range 6 {
			n.advance(31 * oneDay)
		}
		n.expect("la", "lamp", "&user=ann")

		n.putRule("ban", `{"action":"ban","words":["lamp"]}`)
		n.report("searched", "lake", "ann")
		n.call("DELETE", "/settings", "").wantStatus(http.StatusOK)
		n.runQuery("la").wantStatus(http.StatusNotFound)
		n.advance(time.Second)
		n.advance(oneDay)
		if rows := n.rows(); len(rows) > 0 {
			t.Errorf("got the rows %q, want none", rows)
		}
		n.call("PUT", "/settings", "{}").wantStatus(http.StatusOK)
		n.add("lamp")
		n.expect("la", "lamp", "&user=ann")
	})
}

func TestResultsRecoverAfterMassDeletionOrBan(t *testing.T) {
	testenv.Slow(t)
	withNode(t, func(n *node) {
		texts := func(format string, count int) (list []string) {
			for i := range count {
				list = append(list, fmt.Sprintf(format, i))
			}
			return list
		}

		for round := range 2 {
			n.add(texts(fmt.Sprint("sale ", round, "%d*100"), 9000)...)
			n.add(texts(fmt.Sprint("sam", round, "%d"), 10_000)...)
		}

		settle := func(want string) {
			t.Helper()
			n.runQuery("sa")
			n.advance(time.Second)
			if got := n.runQuery("sa").wantJSON("partial", "false").get("suggestions.0.text"); !strings.HasPrefix(got, want) {
				t.Errorf("got %q, want %s", got, want)
			}
		}

		settle("sale")
		n.putRule("ban", `{"action":"ban","words":["sale"]}`)
		settle("sam")
		n.call("DELETE", "/rules/ban", "").wantStatus(http.StatusOK)
		n.runQuery("sa").wantBody(http.StatusOK, "sale")

		for round := range 2 {
			n.post("/phrases:delete", object{"texts": texts(fmt.Sprint("sale ", round, "%d"), 9000)}).wantStatus(http.StatusOK)
		}

		settle("sam")
	})
}

func TestManySmallIndexesDoNotStarveOtherTenants(t *testing.T) {
	withMemory(t, 2<<20, func(n *node) {
		n.fill(5000).wantStatus(http.StatusOK)
		n.principal = servetest.Principal(t, "evil", "admin:suggest:evil*")

		for i := range 10 {
			n.index = fmt.Sprint("evil", i)
			n.call("PUT", "/settings", "{}").wantStatus(http.StatusOK)
			n.runQuery("a")
		}

		n.principal = nil
		n.index = "shop"

		for range 2 {
			n.runQuery("p").wantJSON("suggestions.#", "10")
			n.advance(time.Second)
		}
	})
}
