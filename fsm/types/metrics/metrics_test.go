package metrics

import (
	"crypto/sha256"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
)

func hashOf(name ...any) []byte {
	sum := sha256.Sum256(fmt.Appendln(nil, name...))
	return sum[:DatabaseSize]
}

// world has one metric in shards that check the invariants of the type after each entry.
type world struct {
	t *testing.T
	messagetest.Cluster
	id    []byte
	blobs int
}

func newWorld(t *testing.T) *world {
	return &world{t: t, Cluster: messagetest.NewCluster(t, Type(), 1), id: pages.Partition(hashOf("metric")[:pages.OwnerSize], 0, 1)}
}

func (w *world) shard() *messagetest.Shard { return w.At(pages.SlotOf(w.id)) }

func (w *world) now() int64 { return int64(w.shard().Now) }

func do[R any, P message.Of[R], Q any, PQ message.Of[Q]](w *world, op uint8, q PQ) P {
	w.t.Helper()
	r, err := messagetest.Do[R, P](w.shard(), op, q)
	if err != nil {
		w.t.Fatalf("operation %d: %v", op, err)
	}
	return r
}

func (w *world) declare(maxSeries uint32, ids ...uint64) *state.Declared {
	q := &state.Declare{Partition: w.id, Database: hashOf("database"), Entry: &state.Entry{Name: "up"}, MaxSeries: maxSeries}
	for _, id := range ids {
		q.Series = append(q.Series, &state.Series{Id: id, Labels: hashOf(id), FirstHour: HourOf(w.now()), LastHour: HourOf(w.now())})
	}
	return do[state.Declared](w, OpDeclare, q)
}

func (w *world) append(epoch uint64) fsm.Code {
	body, _ := (&state.Append{Partition: w.id, Epoch: epoch, Page: []byte("page"), MinTime: w.now()}).MarshalVT() // cannot fail
	return w.shard().Call(OpAppend, body).Code
}

// write declares a series and appends a page.
func (w *world) write(id uint64) {
	w.t.Helper()
	if code := w.append(w.declare(math.MaxUint32, id).Epoch); code != fsm.OK {
		w.t.Fatalf("append: got the code %v", code)
	}
}

func (w *world) list(op uint8) *state.Listed {
	return do[state.Listed](w, op, &state.List{Partition: w.id, To: math.MaxInt64})
}

func (w *world) pages() int {
	return len(do[pagestate.Pages](w, pages.OpRead, &pagestate.Read{Partition: w.id, MaxBytes: 1 << 20}).Pages)
}

// compact stages a segment, and compacts the pages of a list.
func (w *world) compact(listed *state.Listed) (accepted bool) {
	w.blobs++
	blob := append(w.id[:2:2], hashOf("blob", w.blobs)[2:]...)
	do[blobstate.Nothing](w, blobs.OpWrite, &blobstate.Write{Blob: blob, Record: &blobstate.Record{Size: 1, Checksums: []uint32{7}}, Data: []byte{1}})

	q := &state.Change{
		Partition: w.id, Version: listed.Metric.Version, Epoch: listed.Metric.Epoch, Folded: listed.End,
		Add: []*state.Segment{{Blob: blob, Bytes: 1, MinTime: w.now(), MaxTime: w.now()}},
	}
	return do[state.Changed](w, OpChange, q).Metric != nil
}

func TestOfTwoLeadersOnlyOneCompactsAndTheOtherLeavesNoBlob(t *testing.T) {
	w := newWorld(t)
	w.write(1)
	listed := w.list(OpSegments)

	w.write(1)
	if first, second := w.compact(listed), w.compact(listed); !first || second {
		t.Errorf("the two were accepted: %v and %v, want only the first", first, second)
	}

	if w.Pass(compactedPageTTL - 1); w.pages() != 2 {
		t.Errorf("got %d pages, want the compacted one to stay for queries", w.pages())
	}
	if rows := w.Pass(1); rows != 8 || w.pages() != 1 {
		t.Errorf("got these rows, want the metric, its entry, series and head, one page, and one segment with its record and block:\n%s", w.shard().Dump())
	}
}

func TestSeriesMustBeDeclaredAgainWheneverSomeMayBeLost(t *testing.T) {
	for name, event := range map[string]func(*world){
		"a deletion": func(w *world) { do[state.Empty](w, OpDelete, &state.Ref{Partition: w.id}) },
		"a recovery": func(w *world) { w.shard().Recoveries++ },
		"a restore":  func(w *world) { w.Cluster = w.Restore(2) },
	} {
		w := newWorld(t)
		old := w.declare(1, 1).Epoch
		event(w)
		if code := w.append(old); code != fsm.Stale {
			t.Errorf("after %s: got the code %v for the old epoch, want Stale", name, code)
		}
		w.write(1)
	}
}

func TestClosedTimesTakeNoSamples(t *testing.T) {
	w := newWorld(t)
	epoch := w.declare(1, 1).Epoch
	do[state.Changed](w, OpChange, &state.Change{Partition: w.id, Epoch: epoch, Closed: w.now() + 1})
	if code := w.append(epoch); code != fsm.Conflict {
		t.Errorf("got the code %v, want Conflict", code)
	}

	w.Pass(1)
	w.write(1)
}

func TestOtherLabelsCannotTakeTheIDOfASeries(t *testing.T) {
	w := newWorld(t)
	w.declare(2, 1)
	q := &state.Declare{Partition: w.id, Database: hashOf("database"), MaxSeries: 2, Series: []*state.Series{{Id: 1, Labels: []byte("other")}}}
	if got := do[state.Declared](w, OpDeclare, q).Taken; !slices.Equal(got, []uint64{1}) {
		t.Errorf("got the taken ids %v, want [1]", got)
	}
}

// The model: a series is accepted if it was accepted in this hour or the two before, or if fewer than the limit were.
func TestTheLimitCountsTheSeriesOfThreeHours(t *testing.T) {
	const limit = 5
	for seed := range uint64(20) {
		w := newWorld(t)
		rng := rand.New(rand.NewPCG(seed, 0))
		hours := make(map[uint64]int32)
		for step := range 60 {
			w.Pass(fsm.Time(rng.IntN(4) / 3 * rng.IntN(200) * Minute))
			id := rng.Uint64N(12)

			hour := HourOf(w.now())
			for old, last := range hours {
				if last <= hour-activeHours {
					delete(hours, old)
				}
			}

			_, isActive := hours[id]
			want := isActive || len(hours) < limit
			if got := len(w.declare(limit, id).Refused) == 0; got != want {
				t.Fatalf("seed %d, step %d: series %d is accepted: %v, want %v", seed, step, id, got, want)
			}
			if want {
				hours[id] = hour
			}
		}
	}
}

func TestOfTwoLeadersOnlyOneStoresATick(t *testing.T) {
	w := newWorld(t)
	q := &state.Tick{Partition: w.id, Group: &state.Group{Tick: 1, Until: w.now() + Hour}}
	do[state.Empty](w, OpTick, q)
	if _, err := messagetest.Do[state.Empty](w.shard(), OpTick, q); err == nil {
		t.Error("the same tick was stored twice")
	}

	do[state.Empty](w, OpTick, &state.Tick{Partition: w.id, Previous: 1, Group: &state.Group{Tick: 2, Until: w.now() + 2*Hour}})
	if kept, left := w.Pass(Hour), w.Pass(Hour); kept != 1 || left != 0 {
		t.Errorf("got %d rows after an hour and %d after two, want 1 and 0", kept, left)
	}
}

func TestAMetricSurvivesSplitsAndRestores(t *testing.T) {
	messagetest.Moves(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		w := newWorld(t)
		rounds := 0
		return func(c messagetest.Cluster) {
			w.Cluster = c
			do[state.Empty](w, OpTick, &state.Tick{Partition: w.id, Previous: int64(rounds), Group: &state.Group{Tick: int64(rounds + 1), Until: w.now() + Day}})
			rounds++
			w.write(uint64(rounds))
			w.compact(w.list(OpSegments))

			names := do[state.Names](w, OpNames, &state.ListNames{Database: hashOf("database")})
			got := [...]int{w.pages(), len(w.list(OpSegments).Segments), len(w.list(OpSeries).Series), int(names.Metrics[0].ActiveSeries)}
			if got != [...]int{rounds, rounds, rounds, rounds} {
				t.Errorf("got %v pages, segments, series and active series, want %d of each", got, rounds)
			}
		}
	})
}

func TestALargeMetricIsDeletedInStepsAndALateCompactionBringsNothingBack(t *testing.T) {
	w := newWorld(t)
	var many []uint64
	for id := range uint64(2*deleteBatchSize + 1) {
		many = append(many, id)
	}

	w.declare(math.MaxUint32, many...)
	w.write(1)
	w.compact(w.list(OpSegments))
	w.write(1)

	listed := w.list(OpSegments)
	do[state.Empty](w, OpDelete, &state.Ref{Partition: w.id})
	if w.compact(listed) || len(w.list(OpSeries).Series)+len(w.list(OpSegments).Segments) > 0 {
		t.Error("the deleted metric has series or segments")
	}

	w.Pass(1)
	if rows := w.Pass(Day); rows != 0 {
		t.Errorf("%d rows are left:\n%s", rows, w.shard().Dump())
	}
}

// Old logs and databases must stay readable, so the files may only grow.
func TestStoredFormatsStayTheSame(t *testing.T) {
	for file, level := range map[string]int{"rows.golden": fsm.IsolationLevel - 1, "rows-level14.golden": fsm.IsolationLevel} {
		w := newWorld(t)
		w.shard().Level = level
		w.write(1)
		w.compact(w.list(OpSegments))
		do[state.Empty](w, OpTick, &state.Tick{Partition: w.id, Group: &state.Group{Tick: 1, State: []byte("alerts"), Until: w.now() + Day}})
		fsmtest.GoldenFile(t, file, w.shard().Dump())
	}

	messagetest.GoldenFields(t, state.File_holdfast_metricstate_v1_metrics_proto)
}
