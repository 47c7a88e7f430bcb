package suggest

import (
	"crypto/sha256"
	"fmt"
	"math"
	"math/rand/v2"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	state "github.com/holdfastdb/holdfast/fsm/types/suggest/suggeststate"
)

func hashOf(name ...any) []byte {
	sum := sha256.Sum256(fmt.Appendln(nil, name...))
	return sum[:HashSize]
}

// world has one partition in shards that check the invariants of the type after each entry.
type world struct {
	t *testing.T
	messagetest.Cluster
	id []byte
}

func newWorld(t *testing.T) *world {
	return &world{t: t, Cluster: messagetest.NewCluster(t, Type(), 1), id: pages.Partition(hashOf("index")[:pages.OwnerSize], 1, Partitions)}
}

func (w *world) shard() *messagetest.Shard { return w.At(pages.SlotOf(w.id)) }

func do[R any, P message.Of[R], Q any, PQ message.Of[Q]](w *world, op uint8, q PQ) P {
	w.t.Helper()
	r, err := messagetest.Do[R, P](w.shard(), op, q)
	if err != nil {
		w.t.Fatalf("operation %d: %v", op, err)
	}
	return r
}

// Each phrase costs 1.
func (w *world) put(maxCost int64, texts ...string) (isStored bool) {
	q := &state.Put{Partition: w.id, MaxCost: maxCost}
	for _, text := range texts {
		q.Imports = append(q.Imports, &state.Import{Phrase: &state.Phrase{Normal: text, Text: text}, Hash: hashOf(text), Weight: One, Cost: 1})
	}
	return do[state.Stored](w, OpPut, q).RefusedCost == 0
}

// search reports searches of a user. Three users teach a phrase.
func (w *world) search(text string, user, count uint64, id []byte) {
	tally := &state.Tally{Normal: text, Text: text, Hash: hashOf(text), Cost: 1, Voters: []uint64{user}, Counts: &state.Counts{Searched: count}}
	visit := &state.Visit{Hash: hashOf(user), Searches: []*state.Search{{Id: 1, Text: text}}}
	report := &state.Report{Id: id, Tallies: []*state.Tally{tally}, Visits: []*state.Visit{visit}, MinUsers: 3, MaxCost: math.MaxInt64, Experiment: 1}
	do[state.Empty](w, OpCount, &state.Count{Partition: w.id, Reports: []*state.Report{report}})
}

func (w *world) list() []*state.Phrase {
	return do[state.Listed](w, OpList, &state.List{Partition: w.id}).Phrases
}

func (w *world) pages(from uint64) *pagestate.Pages {
	return do[pagestate.Pages](w, pages.OpRead, &pagestate.Read{Partition: w.id, From: from, MaxBytes: 1 << 20})
}

func searchesIn(s *state.Sum, now fsm.Time, halfLife int64) float64 {
	return float64(s.Units) / One * math.Exp2(float64(s.Era)-float64(now)/float64(halfLife))
}

// The model: a published sum is within a sixteenth of a doubling of the exact one, however many searches it has.
func TestAPublishedSumFollowsTheSumOfPowers(t *testing.T) {
	for seed := range uint64(10) {
		w := newWorld(t)
		rng := rand.New(rand.NewPCG(seed, 0))
		want := 1.0
		w.put(1, "a")

		for range 100 {
			passed := rng.Int64N(1 << rng.IntN(33))
			count := 1 + rng.Uint64N(1<<rng.IntN(14))
			w.Pass(fsm.Time(passed))
			w.search("a", 1, count, nil)

			want = want*math.Exp2(-float64(passed)/Slow) + float64(count)
			if got := searchesIn(w.list()[0].Slow, w.shard().Now, Slow); got > 1.005*want || got < 0.95*want {
				t.Fatalf("seed %d: got %v searches, want %v", seed, got, want)
			}
		}
	}
}

func TestOnlyAGrowthOfASixteenthOfADoublingMakesAPage(t *testing.T) {
	w := newWorld(t)
	w.put(1, "a")
	w.put(1, "a")
	w.search("a", 1, 10_000, nil)

	for range 100 {
		w.search("a", 1, 10, nil)
	}

	if got := len(w.pages(0).Pages); got != 4 {
		t.Errorf("got %d pages, want one for the import, one for the jump and two for a tenth more", got)
	}
}

// The model: the pages lead to the list, and a phrase is published after its import, or after three users within 30 days.
func TestThePagesAndTheListHaveThePublishedPhrases(t *testing.T) {
	for seed := range uint64(20) {
		w := newWorld(t)
		rng := rand.New(rand.NewPCG(seed, 0))
		want := make(map[string]bool)
		votes := make(map[string]map[uint64]fsm.Time)

		followed := make(map[string]string)
		cursor := uint64(0)
		for range 80 {
			w.Pass(fsm.Time(rng.IntN(4) * Day))
			switch text, user, choice := fmt.Sprint(rng.IntN(4)), rng.Uint64N(5), rng.IntN(10); {
			case choice == 0:
				want[text], votes[text] = w.put(9, text), nil
			case choice <= 2:
				do[state.Empty](w, OpDelete, &state.Delete{Partition: w.id, Phrases: []*state.Ref{{Normal: text, Hash: hashOf(text)}}})
				want[text], votes[text] = false, nil
			default:
				w.search(text, user, 1, nil)
				if votes[text] == nil {
					votes[text] = make(map[uint64]fsm.Time)
				}
				votes[text][user] = w.shard().Now + voteTTL
				want[text] = want[text] || votersAt(votes[text], w.shard().Now) >= 3
			}

			cursor = w.follow(followed, cursor)
			w.compare(seed, want, followed)
		}
	}
}

func votersAt(untils map[uint64]fsm.Time, now fsm.Time) (count int) {
	for _, until := range untils {
		if until > now {
			count++
		}
	}
	return count
}

func (w *world) follow(phrases map[string]string, from uint64) (next uint64) {
	found := w.pages(from)
	for _, page := range found.Pages {
		var changes state.Changes
		if err := changes.UnmarshalVT(page.Data); err != nil {
			w.t.Fatal(err)
		}

		for _, p := range changes.Phrases {
			if phrases[p.Normal] = p.String(); p.Text == "" {
				delete(phrases, p.Normal)
			}
		}
	}
	return found.Head.GetNext()
}

func (w *world) compare(seed uint64, want map[string]bool, followed map[string]string) {
	listed := make(map[string]string)
	for _, p := range w.list() {
		listed[p.Normal] = p.String()
	}

	for text, isPublished := range want {
		if listed[text] != followed[text] || (listed[text] != "") != isPublished {
			w.t.Fatalf("seed %d: the list has %q and the pages %q, want %s published: %v", seed, listed[text], followed[text], text, isPublished)
		}
	}
}

func TestAFullPartitionTakesOnlyPhrasesThatItHas(t *testing.T) {
	w := newWorld(t)
	if first, more, again := w.put(2, "a", "b"), w.put(2, "b", "c"), w.put(1, "a"); !first || more || !again || len(w.list()) != 2 {
		t.Errorf("got %v, %v and %v with %v, want only the second rejected", first, more, again, w.list())
	}
}

func TestPagesStayForTenMinutesAndThenGo(t *testing.T) {
	w := newWorld(t)
	w.put(9, "a")
	w.Pass(pageTTL - 1)
	w.put(9, "b")

	for i, want := range []int{1, 1, 0} {
		w.Pass([]fsm.Time{1, pageTTL - 1, 1}[i])
		if got := len(w.pages(0).Pages); got != want {
			t.Errorf("step %d: got %d pages, want %d", i, got, want)
		}
	}
}

func TestAPartitionSurvivesSplitsAndRestores(t *testing.T) {
	messagetest.Moves(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		w := newWorld(t)
		rounds := uint64(0)
		return func(c messagetest.Cluster) {
			w.Cluster = c
			rounds++
			w.put(99, fmt.Sprint(rounds))
			w.search("1", rounds, 1, hashOf(rounds))
			w.search("1", rounds, 1, hashOf(uint64(1)))
			w.search("new", 1, 1, nil)

			got := [...]uint64{
				uint64(len(w.list())), do[state.Counts](w, OpCounts, &state.Ref{Partition: w.id, Normal: "1"}).Searched,
				do[state.Counts](w, OpCounts, &state.Ref{Partition: w.id, Normal: "new", Hash: hashOf("new")}).Searched,
				do[state.Stats](w, OpStats, &state.Ref{Partition: w.id}).Profiles[0].Users,
			}
			if got != [...]uint64{rounds, rounds, rounds, rounds} {
				t.Errorf("got %v phrases, searches of two kinds and users, want %d of each", got, rounds)
			}
		}
	})
}

func TestALargePartitionIsDroppedInStepsAndRejectsLateCommands(t *testing.T) {
	w := newWorld(t)
	var many []string
	for i := range 2*deleteBatchSize + 1 {
		many = append(many, fmt.Sprint(i))
	}

	w.put(math.MaxInt64, many...)
	w.search("new", 1, 1, hashOf("report"))
	do[state.Empty](w, OpDrop, &state.Ref{Partition: w.id})

	w.Pass(1)
	if _, err := messagetest.Do[state.Empty](w.shard(), OpCount, &state.Count{Partition: w.id}); err == nil {
		t.Error("a late command was executed")
	}

	if rows := w.Pass(Day); rows != 0 {
		t.Errorf("%d rows are left:\n%s", rows, w.shard().Dump())
	}
}

// Old logs and databases must stay readable, so the files may only grow.
func TestStoredFormatsStayTheSame(t *testing.T) {
	for file, level := range map[string]int{"rows.golden": fsm.IsolationLevel - 1, "rows-level14.golden": fsm.IsolationLevel} {
		w := newWorld(t)
		w.shard().Level = level
		w.put(1, "a")
		w.search("a", 1, 20, hashOf("report"))
		w.search("new", 1, 1, nil)
		fsmtest.GoldenFile(t, file, w.shard().Dump())
	}

	messagetest.GoldenFields(t, state.File_holdfast_suggeststate_v1_suggest_proto)
}
