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

// fixture holds one partition in a test cluster that checks the type's invariants after every log entry.
type fixture struct {
	t *testing.T
	messagetest.Cluster
	id []byte
}

func newFixture(t *testing.T) *fixture {
	return &fixture{t: t, Cluster: messagetest.NewCluster(t, Type(), 1), id: pages.Partition(hashOf("index")[:pages.OwnerSize], 1, Partitions)}
}

func (fx *fixture) shard() *messagetest.Shard { return fx.ShardAt(pages.SlotOf(fx.id)) }

func do[R any, P message.Pointer[R], Q any, PQ message.Pointer[Q]](fx *fixture, op uint8, req PQ) P {
	fx.t.Helper()
	resp, err := messagetest.Do[R, P](fx.shard(), op, req)
	if err != nil {
		fx.t.Fatalf("operation %d: %v", op, err)
	}
	return resp
}

// put imports phrases with a cost of 1 each, and reports whether they fit within maxCost.
func (fx *fixture) put(maxCost int64, texts ...string) (isStored bool) {
	req := &state.Put{Partition: fx.id, MaxCost: maxCost}
	for _, text := range texts {
		req.Imports = append(req.Imports, &state.Import{Phrase: &state.Phrase{Normal: text, Text: text}, Hash: hashOf(text), Weight: UnitWeight, Cost: 1})
	}
	return do[state.Stored](fx, OpPut, req).RefusedCost == 0
}

// search records count searches for text by one user. A new phrase is published once three users have searched for it.
func (fx *fixture) search(text string, user, count uint64, id []byte) {
	tally := &state.Tally{Normal: text, Text: text, Hash: hashOf(text), Cost: 1, Voters: []uint64{user}, Counts: &state.Counts{Searched: count}}
	visit := &state.Visit{Hash: hashOf(user), Searches: []*state.Search{{Id: 1, Text: text}}}
	report := &state.Report{Id: id, Tallies: []*state.Tally{tally}, Visits: []*state.Visit{visit}, MinUsers: 3, MaxCost: math.MaxInt64, Experiment: 1}
	do[state.Empty](fx, OpCount, &state.Count{Partition: fx.id, Reports: []*state.Report{report}})
}

func (fx *fixture) list() []*state.Phrase {
	return do[state.Listed](fx, OpList, &state.List{Partition: fx.id}).Phrases
}

func (fx *fixture) pages(from uint64) *pagestate.Pages {
	return do[pagestate.Pages](fx, pages.OpRead, &pagestate.Read{Partition: fx.id, From: from, MaxBytes: 1 << 20})
}

// decayedSearches returns the number of searches that s represents at now, after exponential decay.
func decayedSearches(s *state.Sum, now fsm.Time, halfLife int64) float64 {
	return float64(s.Units) / UnitWeight * math.Exp2(float64(s.Era)-float64(now)/float64(halfLife))
}

// The published sum must stay within a factor of about 2^(1/16) of the exact decayed sum, for any number of searches.
func TestPublishedSumTracksExponentialDecay(t *testing.T) {
	for seed := range uint64(10) {
		fx := newFixture(t)
		rng := rand.New(rand.NewPCG(seed, 0))
		want := 1.0
		fx.put(1, "a")

		for range 100 {
			passed := rng.Int64N(1 << rng.IntN(33))
			count := 1 + rng.Uint64N(1<<rng.IntN(14))
			fx.Advance(fsm.Time(passed))
			fx.search("a", 1, count, nil)

			want = want*math.Exp2(-float64(passed)/PopularityHalfLife) + float64(count)
			if got := decayedSearches(fx.list()[0].Slow, fx.shard().Now, PopularityHalfLife); got > 1.005*want || got < 0.95*want {
				t.Fatalf("seed %d: got %v searches, want %v", seed, got, want)
			}
		}
	}
}

func TestPageIsWrittenOnlyWhenSumGrowsPastThreshold(t *testing.T) {
	fx := newFixture(t)
	fx.put(1, "a")
	fx.put(1, "a")
	fx.search("a", 1, 10_000, nil)

	for range 100 {
		fx.search("a", 1, 10, nil)
	}

	if got := len(fx.pages(0).Pages); got != 4 {
		t.Errorf("got %d pages, want 4: one for the import, one for the 10,000 searches and two for the further 1,000", got)
	}
}

// Replaying the change pages must reproduce the result of OpList. A phrase is published once it is imported, or once three users have
// searched for it within 30 days.
func TestPagesAndListAgreeOnPublishedPhrases(t *testing.T) {
	for seed := range uint64(20) {
		fx := newFixture(t)
		rng := rand.New(rand.NewPCG(seed, 0))
		want := make(map[string]bool)
		votes := make(map[string]map[uint64]fsm.Time)

		replayed := make(map[string]string)
		cursor := uint64(0)
		for range 80 {
			fx.Advance(fsm.Time(rng.IntN(4) * Day))
			switch text, user, choice := fmt.Sprint(rng.IntN(4)), rng.Uint64N(5), rng.IntN(10); {
			case choice == 0:
				want[text], votes[text] = fx.put(9, text), nil
			case choice <= 2:
				do[state.Empty](fx, OpDelete, &state.Delete{Partition: fx.id, Phrases: []*state.Ref{{Normal: text, Hash: hashOf(text)}}})
				want[text], votes[text] = false, nil
			default:
				fx.search(text, user, 1, nil)
				if votes[text] == nil {
					votes[text] = make(map[uint64]fsm.Time)
				}
				votes[text][user] = fx.shard().Now + voteTTL
				want[text] = want[text] || votersAt(votes[text], fx.shard().Now) >= 3
			}

			cursor = fx.replayPages(replayed, cursor)
			fx.checkPublished(seed, want, replayed)
		}
	}
}

// votersAt counts the votes that have not expired at now.
func votersAt(expiries map[uint64]fsm.Time, now fsm.Time) (count int) {
	for _, until := range expiries {
		if until > now {
			count++
		}
	}
	return count
}

// replayPages reads the change log starting at page number from, applies the changes to phrases, and returns the next page number.
func (fx *fixture) replayPages(phrases map[string]string, from uint64) (next uint64) {
	found := fx.pages(from)
	for _, page := range found.Pages {
		var changes state.Changes
		if err := changes.UnmarshalVT(page.Data); err != nil {
			fx.t.Fatal(err)
		}

		for _, p := range changes.Phrases {
			if phrases[p.Normal] = p.String(); p.Text == "" {
				delete(phrases, p.Normal)
			}
		}
	}
	return found.Head.GetNext()
}

// checkPublished checks that the phrase list and the replayed pages agree with each other and with want.
func (fx *fixture) checkPublished(seed uint64, want map[string]bool, replayed map[string]string) {
	listed := make(map[string]string)
	for _, p := range fx.list() {
		listed[p.Normal] = p.String()
	}

	for text, isPublished := range want {
		if listed[text] != replayed[text] || (listed[text] != "") != isPublished {
			fx.t.Fatalf("seed %d: the list has %q and the pages %q, want %s published: %v", seed, listed[text], replayed[text], text, isPublished)
		}
	}
}

func TestFullPartitionAcceptsOnlyExistingPhrases(t *testing.T) {
	fx := newFixture(t)
	if first, more, again := fx.put(2, "a", "b"), fx.put(2, "b", "c"), fx.put(1, "a"); !first || more || !again || len(fx.list()) != 2 {
		t.Errorf("got %v, %v and %v with %v, want only the second rejected", first, more, again, fx.list())
	}
}

func TestPagesExpireAfterTTL(t *testing.T) {
	fx := newFixture(t)
	fx.put(9, "a")
	fx.Advance(pageTTL - 1)
	fx.put(9, "b")

	for i, want := range []int{1, 1, 0} {
		fx.Advance([]fsm.Time{1, pageTTL - 1, 1}[i])
		if got := len(fx.pages(0).Pages); got != want {
			t.Errorf("step %d: got %d pages, want %d", i, got, want)
		}
	}
}

func TestPartitionSurvivesSplitsAndRestores(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		fx := newFixture(t)
		rounds := uint64(0)
		return func(c messagetest.Cluster) {
			fx.Cluster = c
			rounds++
			fx.put(99, fmt.Sprint(rounds))
			fx.search("1", rounds, 1, hashOf(rounds))
			fx.search("1", rounds, 1, hashOf(uint64(1)))
			fx.search("new", 1, 1, nil)

			got := [...]uint64{
				uint64(len(fx.list())), do[state.Counts](fx, OpCounts, &state.Ref{Partition: fx.id, Normal: "1"}).Searched,
				do[state.Counts](fx, OpCounts, &state.Ref{Partition: fx.id, Normal: "new", Hash: hashOf("new")}).Searched,
				do[state.Stats](fx, OpStats, &state.Ref{Partition: fx.id}).Profiles[0].Users,
			}
			if got != [...]uint64{rounds, rounds, rounds, rounds} {
				t.Errorf("got %v phrases, searches of two kinds and users, want %d of each", got, rounds)
			}
		}
	})
}

func TestLargePartitionIsDroppedInStepsAndRejectsLateCommands(t *testing.T) {
	fx := newFixture(t)
	var many []string
	for i := range 2*deleteBatchSize + 1 {
		many = append(many, fmt.Sprint(i))
	}

	fx.put(math.MaxInt64, many...)
	fx.search("new", 1, 1, hashOf("report"))
	do[state.Empty](fx, OpDrop, &state.Ref{Partition: fx.id})

	fx.Advance(1)
	if _, err := messagetest.Do[state.Empty](fx.shard(), OpCount, &state.Count{Partition: fx.id}); err == nil {
		t.Error("OpCount succeeded on a dropped partition, want an error")
	}

	if rows := fx.Advance(Day); rows != 0 {
		t.Errorf("%d rows are left:\n%s", rows, fx.shard().Dump())
	}
}

// Existing logs and databases must stay readable, so the golden files may gain lines but never change existing ones.
func TestStoredFormatsAreStable(t *testing.T) {
	for file, level := range map[string]int{"rows.golden": fsm.IsolationLevel - 1, "rows-level14.golden": fsm.IsolationLevel} {
		fx := newFixture(t)
		fx.shard().Level = level
		fx.put(1, "a")
		fx.search("a", 1, 20, hashOf("report"))
		fx.search("new", 1, 1, nil)
		fsmtest.GoldenFile(t, file, fx.shard().Dump())
	}

	messagetest.GoldenFields(t, state.File_holdfast_suggeststate_v1_suggest_proto)
}
