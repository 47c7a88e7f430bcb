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

func (n *node) cutOff(isCut bool) {
	for _, shard := range n.Shards {
		shard.Unreadable.Store(isCut)
	}
}

func TestAnUnconfirmedCopyIsServedOnlyForMaxStale(t *testing.T) {
	withNode(t, func(n *node) {
		n.add("lamp")
		n.report("searched", "lava", "ann")
		n.expect("la", "lamp")
		n.cutOff(true)
		n.pass(9 * time.Second)
		n.expect("la", "lamp", "&user=ann").has("age_ms", "9000")
		n.pass(2 * time.Second)
		n.ask("la").is(http.StatusServiceUnavailable)
		n.cutOff(false)
		n.pass(time.Second)
		n.expect("la", "lava|lamp", "&user=ann")
	})
}

func TestAnIdleCopyIsRefreshedBeforeItIsServed(t *testing.T) {
	withNode(t, func(n *node) {
		n.call("PUT", "/settings", `{"max_stale":3600}`).is(http.StatusOK)
		n.expect("la", "")
		n.pass(90 * time.Second)
		n.add("lamp")
		n.expect("la", "lamp")
	})
}

// deaf is a node that other nodes tell nothing.
type deaf struct{ serve.Node }

func (deaf) HandleGather(string, func([]byte) ([]byte, error)) {}

// expectAsLoaded compares the node's results with the ones from a copy that has just been loaded.
func (n *node) expectAsLoaded(queries ...string) {
	n.t.Helper()
	env := n.env
	env.Node = deaf{env.Node}
	indexes, err := index.Open(env)
	n.must(err)
	defer indexes.Close()

	fresh := copies.New(env, indexes, 1<<30)
	defer fresh.Close()

	x, _ := indexes.Known(n.index)
	c, err := fresh.Get(n.t.Context(), x)
	n.must(err)

	for _, text := range queries {
		q := &pb.SuggestQuery{Index: n.index, Q: text, Limit: rank.MaxLimit, Explain: true}
		got, err := pb.NewSuggestClient(n.Conn).Complete(n.t.Context(), q)
		n.must(err)

		r, _ := queryOf(q)
		r.View = c.View
		r.Trends = c.Trends
		r.Rules = c.Rules
		r.Trending = 1

		want, _ := rank.Suggest(r)
		if !proto.Equal(&pb.Suggestions{Suggestions: got.Suggestions}, &pb.Suggestions{Suggestions: want}) {
			n.t.Fatalf("%q:\ngot  %v\nwant %v", text, got.Suggestions, want)
		}
	}
}

func TestACopyEqualsOneThatHasJustBeenLoadedWhateverHappens(t *testing.T) {
	withNode(t, func(n *node) {
		rng := rand.New(rand.NewPCG(1, 0))
		text := func() string { return fmt.Sprintf("%c%c", 'a'+rng.IntN(2), 'a'+rng.IntN(20)) }
		for round := range 60 {
			n.cutOff(round%10 == 5)
			if round%15 == 7 {
				n.Split(1)
				n.Publish()
			}

			n.add(fmt.Sprint(text(), "*", rng.IntN(100)), fmt.Sprint(text(), "*", rng.IntN(100)))
			n.report("searched", text(), crowd(0, 1+rng.IntN(30))...)
			n.post("/phrases:delete", object{"texts": []string{text()}}).is(http.StatusOK)

			for range rng.IntN(4) { // after two of these, the pages are gone
				n.pass(11 * time.Minute)
			}

			n.cutOff(false)
			n.pass(time.Second)
			n.expectAsLoaded("", "a", "b")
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

func TestAnOversizedIndexIsRejectedAndALargeOneDoesNotBlockASmallOne(t *testing.T) {
	withMemory(t, 1<<20, func(n *node) {
		n.fill(6000).is(http.StatusOK)
		n.fill(6000).is(http.StatusOK)
		n.fill(10_000).says(http.StatusTooManyRequests, "--suggest-memory allows 1MiB")
		n.ask("p").has("suggestions.#", "10")

		n.index = "small"
		n.call("PUT", "/settings", "{}").is(http.StatusOK)
		n.add("lamp")
		n.expect("la", "lamp")
		n.index = "shop"
		n.ask("p").says(http.StatusServiceUnavailable, "too little memory")
		n.pass(2 * time.Minute)
		n.ask("p").has("suggestions.#", "10")
	})
}

func TestADeletedIndexLeavesNothingAndWhatUsersTaughtExpires(t *testing.T) {
	testenv.Slow(t)
	withNode(t, func(n *node) {
		n.add("lamp")
		n.report("searched", "lava", crowd(0, 20)...)
		n.report("searched", "lake", "ann")
		n.expect("la", "lava|lamp")
		for range 6 {
			n.pass(31 * oneDay)
		}
		n.expect("la", "lamp", "&user=ann")

		n.rule("ban", `{"action":"ban","words":["lamp"]}`)
		n.report("searched", "lake", "ann")
		n.call("DELETE", "/settings", "").is(http.StatusOK)
		n.ask("la").is(http.StatusNotFound)
		n.pass(time.Second)
		n.pass(oneDay)
		if rows := n.rows(); len(rows) > 0 {
			t.Errorf("got the rows %q, want none", rows)
		}
		n.call("PUT", "/settings", "{}").is(http.StatusOK)
		n.add("lamp")
		n.expect("la", "lamp", "&user=ann")
	})
}

func TestManyDeletedOrBannedPhrasesHideNoOthersForLong(t *testing.T) {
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
			n.ask("sa")
			n.pass(time.Second)
			if got := n.ask("sa").has("partial", "false").get("suggestions.0.text"); !strings.HasPrefix(got, want) {
				t.Errorf("got %q, want %s", got, want)
			}
		}

		settle("sale")
		n.rule("ban", `{"action":"ban","words":["sale"]}`)
		settle("sam")
		n.call("DELETE", "/rules/ban", "").is(http.StatusOK)
		n.ask("sa").says(http.StatusOK, "sale")

		for round := range 2 {
			n.post("/phrases:delete", object{"texts": texts(fmt.Sprint("sale ", round, "%d"), 9000)}).is(http.StatusOK)
		}

		settle("sam")
	})
}

func TestManySmallIndexesOfOneTenantKeepNoOtherOut(t *testing.T) {
	withMemory(t, 2<<20, func(n *node) {
		n.fill(5000).is(http.StatusOK)
		n.as = servetest.Principal(t, "evil", "admin:suggest:evil*")

		for i := range 10 {
			n.index = fmt.Sprint("evil", i)
			n.call("PUT", "/settings", "{}").is(http.StatusOK)
			n.ask("a")
		}

		n.as = nil
		n.index = "shop"

		for range 2 {
			n.ask("p").has("suggestions.#", "10")
			n.pass(time.Second)
		}
	})
}
