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
	return sum[:DatabaseIDSize]
}

// fixture holds one metric partition in a test cluster that checks the type's invariants after every log entry.
type fixture struct {
	t *testing.T
	messagetest.Cluster
	id    []byte
	blobs int
}

func newFixture(t *testing.T) *fixture {
	return &fixture{t: t, Cluster: messagetest.NewCluster(t, Type(), 1), id: pages.Partition(hashOf("metric")[:pages.OwnerSize], 0, 1)}
}

func (fx *fixture) shard() *messagetest.Shard { return fx.ShardAt(pages.SlotOf(fx.id)) }

func (fx *fixture) now() int64 { return int64(fx.shard().Now) }

func do[R any, P message.Pointer[R], Q any, PQ message.Pointer[Q]](fx *fixture, op uint8, req PQ) P {
	fx.t.Helper()
	resp, err := messagetest.Do[R, P](fx.shard(), op, req)
	if err != nil {
		fx.t.Fatalf("operation %d: %v", op, err)
	}
	return resp
}

// declare registers the series with the given IDs under a cardinality limit of maxSeries.
func (fx *fixture) declare(maxSeries uint32, ids ...uint64) *state.Declared {
	req := &state.Declare{Partition: fx.id, Database: hashOf("database"), Entry: &state.Entry{Name: "up"}, MaxSeries: maxSeries}
	for _, id := range ids {
		req.Series = append(req.Series, &state.Series{Id: id, Labels: hashOf(id), FirstHour: HourOf(fx.now()), LastHour: HourOf(fx.now())})
	}
	return do[state.Declared](fx, OpDeclare, req)
}

func (fx *fixture) append(epoch uint64) fsm.Code {
	body, _ := (&state.Append{Partition: fx.id, Epoch: epoch, Page: []byte("page"), MinTime: fx.now()}).MarshalVT() // cannot fail
	return fx.shard().Call(OpAppend, body).Code
}

// write declares a series and appends a page.
func (fx *fixture) write(id uint64) {
	fx.t.Helper()
	if code := fx.append(fx.declare(math.MaxUint32, id).Epoch); code != fsm.OK {
		fx.t.Fatalf("append: got the code %v", code)
	}
}

func (fx *fixture) list(op uint8) *state.Listed {
	return do[state.Listed](fx, op, &state.List{Partition: fx.id, To: math.MaxInt64})
}

func (fx *fixture) pages() int {
	return len(do[pagestate.Pages](fx, pages.OpRead, &pagestate.Read{Partition: fx.id, MaxBytes: 1 << 20}).Pages)
}

// compact writes a segment blob and tries to replace the listed pages with it. It reports whether the change was accepted.
func (fx *fixture) compact(listed *state.Listed) (accepted bool) {
	fx.blobs++
	blob := append(fx.id[:2:2], hashOf("blob", fx.blobs)[2:]...)
	do[blobstate.Nothing](fx, blobs.OpWrite, &blobstate.Write{Blob: blob, Record: &blobstate.Record{Size: 1, Checksums: []uint32{7}}, Data: []byte{1}})

	req := &state.Change{
		Partition: fx.id, Version: listed.Metric.Version, Epoch: listed.Metric.Epoch, Folded: listed.End,
		Add: []*state.Segment{{Blob: blob, Bytes: 1, MinTime: fx.now(), MaxTime: fx.now()}},
	}
	return do[state.Changed](fx, OpChange, req).Metric != nil
}

func TestCompetingCompactionIsRejectedAndLeavesNoBlob(t *testing.T) {
	fx := newFixture(t)
	fx.write(1)
	listed := fx.list(OpSegments)

	fx.write(1)
	if first, second := fx.compact(listed), fx.compact(listed); !first || second {
		t.Errorf("accepted = %v, %v; want true, false", first, second)
	}

	if fx.Advance(compactedPageTTL - 1); fx.pages() != 2 {
		t.Errorf("got %d pages, want 2: the compacted page must remain readable for running queries", fx.pages())
	}
	if rows := fx.Advance(1); rows != 8 || fx.pages() != 1 {
		t.Errorf("got these rows, want the metric, its entry, series and head, one page, and one segment with its record and block:\n%s", fx.shard().Dump())
	}
}

func TestEpochIsStaleAfterDeletionRecoveryOrRestore(t *testing.T) {
	for name, event := range map[string]func(*fixture){
		"a deletion": func(fx *fixture) { do[state.Empty](fx, OpDelete, &state.Ref{Partition: fx.id}) },
		"a recovery": func(fx *fixture) { fx.shard().Recoveries++ },
		"a restore":  func(fx *fixture) { fx.Cluster = fx.Restore(2) },
	} {
		fx := newFixture(t)
		old := fx.declare(1, 1).Epoch
		event(fx)
		if code := fx.append(old); code != fsm.Stale {
			t.Errorf("after %s: got the code %v for the old epoch, want Stale", name, code)
		}
		fx.write(1)
	}
}

func TestAppendRejectsSamplesInClosedTimeRange(t *testing.T) {
	fx := newFixture(t)
	epoch := fx.declare(1, 1).Epoch
	do[state.Changed](fx, OpChange, &state.Change{Partition: fx.id, Epoch: epoch, Closed: fx.now() + 1})
	if code := fx.append(epoch); code != fsm.Conflict {
		t.Errorf("got the code %v, want Conflict", code)
	}

	fx.Advance(1)
	fx.write(1)
}

func TestDeclareRejectsSeriesIDCollision(t *testing.T) {
	fx := newFixture(t)
	fx.declare(2, 1)
	req := &state.Declare{Partition: fx.id, Database: hashOf("database"), MaxSeries: 2, Series: []*state.Series{{Id: 1, Labels: []byte("other")}}}
	if got := do[state.Declared](fx, OpDeclare, req).Taken; !slices.Equal(got, []uint64{1}) {
		t.Errorf("got the taken ids %v, want [1]", got)
	}
}

// Reference model: a series is accepted if it is active (accepted in this hour or the previous two), or if the number of
// active series is below the limit.
func TestCardinalityLimitCountsSeriesActiveInLastThreeHours(t *testing.T) {
	const limit = 5
	for seed := range uint64(20) {
		fx := newFixture(t)
		rng := rand.New(rand.NewPCG(seed, 0))
		hours := make(map[uint64]int32)
		for step := range 60 {
			fx.Advance(fsm.Time(rng.IntN(4) / 3 * rng.IntN(200) * Minute))
			id := rng.Uint64N(12)

			hour := HourOf(fx.now())
			for old, last := range hours {
				if last <= hour-activeHours {
					delete(hours, old)
				}
			}

			_, isActive := hours[id]
			want := isActive || len(hours) < limit
			if got := len(fx.declare(limit, id).Refused) == 0; got != want {
				t.Fatalf("seed %d, step %d: series %d is accepted: %v, want %v", seed, step, id, got, want)
			}
			if want {
				hours[id] = hour
			}
		}
	}
}

func TestDuplicateTickIsRejected(t *testing.T) {
	fx := newFixture(t)
	req := &state.Tick{Partition: fx.id, Group: &state.Group{Tick: 1, Until: fx.now() + Hour}}
	do[state.Empty](fx, OpTick, req)
	if _, err := messagetest.Do[state.Empty](fx.shard(), OpTick, req); err == nil {
		t.Error("the same tick was stored twice")
	}

	do[state.Empty](fx, OpTick, &state.Tick{Partition: fx.id, Previous: 1, Group: &state.Group{Tick: 2, Until: fx.now() + 2*Hour}})
	if kept, left := fx.Advance(Hour), fx.Advance(Hour); kept != 1 || left != 0 {
		t.Errorf("got %d rows after an hour and %d after two, want 1 and 0", kept, left)
	}
}

func TestMetricSurvivesSplitsAndRestores(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		fx := newFixture(t)
		rounds := 0
		return func(c messagetest.Cluster) {
			fx.Cluster = c
			do[state.Empty](fx, OpTick, &state.Tick{Partition: fx.id, Previous: int64(rounds), Group: &state.Group{Tick: int64(rounds + 1), Until: fx.now() + Day}})
			rounds++
			fx.write(uint64(rounds))
			fx.compact(fx.list(OpSegments))

			names := do[state.Names](fx, OpNames, &state.ListNames{Database: hashOf("database")})
			got := [...]int{fx.pages(), len(fx.list(OpSegments).Segments), len(fx.list(OpSeries).Series), int(names.Metrics[0].ActiveSeries)}
			if got != [...]int{rounds, rounds, rounds, rounds} {
				t.Errorf("got %v pages, segments, series and active series, want %d of each", got, rounds)
			}
		}
	})
}

func TestLargeMetricIsDeletedInBatchesAndRejectsLateCompaction(t *testing.T) {
	fx := newFixture(t)
	var many []uint64
	for id := range uint64(2*deleteBatchSize + 1) {
		many = append(many, id)
	}

	fx.declare(math.MaxUint32, many...)
	fx.write(1)
	fx.compact(fx.list(OpSegments))
	fx.write(1)

	listed := fx.list(OpSegments)
	do[state.Empty](fx, OpDelete, &state.Ref{Partition: fx.id})
	if fx.compact(listed) || len(fx.list(OpSeries).Series)+len(fx.list(OpSegments).Segments) > 0 {
		t.Error("the deleted metric has series or segments")
	}

	fx.Advance(1)
	if rows := fx.Advance(Day); rows != 0 {
		t.Errorf("%d rows are left:\n%s", rows, fx.shard().Dump())
	}
}

// Existing logs and databases must stay readable, so the golden files may gain lines but never change existing ones.
func TestStoredFormatsAreStable(t *testing.T) {
	for file, level := range map[string]int{"rows.golden": fsm.IsolationLevel - 1, "rows-level14.golden": fsm.IsolationLevel} {
		fx := newFixture(t)
		fx.shard().Level = level
		fx.write(1)
		fx.compact(fx.list(OpSegments))
		do[state.Empty](fx, OpTick, &state.Tick{Partition: fx.id, Group: &state.Group{Tick: 1, State: []byte("alerts"), Until: fx.now() + Day}})
		fsmtest.GoldenFile(t, file, fx.shard().Dump())
	}

	messagetest.GoldenFields(t, state.File_holdfast_metricstate_v1_metrics_proto)
}
