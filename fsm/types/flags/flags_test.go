package flags

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"pgregory.net/rapid"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog/catalogtest"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
)

const wholeSet, kill = pb.Isolation_ISOLATION_SET, pb.Isolation_ISOLATION_KILL

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// testCatalog is an in-memory catalog. Commits go to the flag set named "s" + Commit.Set, which is just "s" in most tests.
type testCatalog struct {
	*catalogtest.Shard
	capacity *pb.Capacity
}

func newTestCatalog(t catalogtest.TB) testCatalog {
	return testCatalog{catalogtest.New(t, Definitions()), &pb.Capacity{Sets: 1, Items: 100, Bytes: 1000, HistoryBytes: 1 << 20}}
}

func (g testCatalog) rows() *fsm.View { return fsm.NewView(g.View(), TypeID) }

// do applies a command and returns its outcome as text: the revision, "stale" or an error code.
func (g testCatalog) do(op uint8, req proto.Message) string {
	result := g.Do(fsm.Call{Type: TypeID, Op: op, Body: must(proto.Marshal(req))})
	var r pb.Receipt
	switch {
	case result.Code != fsm.OK || r.UnmarshalVT(result.Body) != nil:
		return result.Code.String()
	case r.Stale:
		return "stale"
	}
	return fmt.Sprint(r.Revision)
}

// expectCommit applies c and checks its outcome. want is a revision, "stale" or an error code.
func (g testCatalog) expectCommit(want any, c *pb.Commit) {
	g.T.Helper()
	c.Set = "s" + c.Set
	c.Capacity = g.capacity
	if got := g.do(OpCommit, c); got != fmt.Sprint(want) {
		g.T.Fatalf("%v: got %s, want %v", c, got, want)
	}
}

// stage uploads the edits of c as 5-byte chunks, and makes c refer to the chunks instead.
func (g testCatalog) stage(c *pb.Commit) *pb.Commit {
	for part := range slices.Chunk(must((&pb.Commit{Edits: c.Edits}).MarshalVT()), 5) {
		g.do(OpStage, &pb.Chunk{Index: c.Chunks, Data: part})
		c.Chunks++
	}
	c.Edits = nil
	return c
}

// advance advances shard time and expires the rows that are due.
func (g testCatalog) advance(d fsm.Time) {
	g.Now += d
	g.Sweep()
}

func edit(item, definition string) []*pb.Edit {
	return []*pb.Edit{{Item: item, Definition: definition}}
}

// model is a reference implementation of commits that keeps the versions of each item in a slice.
type model struct {
	revision, barrier uint32
	history           map[string][]*pb.Version
}

func (m *model) commit(c *pb.Commit, now fsm.Time) any {
	stale := c.Base < m.barrier || (c.Isolation == wholeSet && c.Base < m.revision)
	for _, e := range c.Edits {
		stale = stale || slices.ContainsFunc(m.history[e.Item], func(v *pb.Version) bool { return v.Revision > c.Base })
	}

	if stale {
		return "stale"
	}
	if m.revision++; c.Isolation == wholeSet {
		m.barrier = m.revision
	}

	for _, e := range c.Edits {
		v := &pb.Version{Revision: m.revision, Definition: e.Definition, Created: int64(now), Updated: int64(now)}
		if h := m.history[e.Item]; h != nil && h[len(h)-1].Definition != "" {
			v.Created = h[len(h)-1].Created
		}
		m.history[e.Item] = append(m.history[e.Item], v)
	}
	return m.revision
}

func (m *model) compare(t *rapid.T, rows *fsm.View) {
	got := make(map[string][]*pb.Version)
	err := Log(rows, "s", 0, func(revision uint32, item string) bool {
		got[item] = append(got[item], must(VersionAt(rows, "s", item, revision)))
		return true
	})
	if err != nil || fmt.Sprint(got) != fmt.Sprint(m.history) {
		t.Fatalf("got the history %v, error %v; want %v", got, err, m.history)
	}

	used := &pb.Capacity{Sets: int64(min(len(m.history), 1))} // a set without history is not counted
	for item, h := range m.history {
		size := int64(len(h[len(h)-1].Definition))
		used.Items += min(size, 1)
		used.Bytes += size
		for _, v := range h {
			used.HistoryBytes += int64(len(keyIn("s", item)) + v.SizeVT())
		}
	}

	if got, want := must(Totals(rows)), (&pb.CatalogRow{Sequence: uint64(m.revision), Used: used}); !proto.Equal(got, want) {
		t.Fatalf("got the totals %v, want %v", got, want)
	}
}

func TestCommitsMatchModel(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		g := newTestCatalog(t)
		m := &model{history: make(map[string][]*pb.Version)}
		for range 40 {
			c := &pb.Commit{Base: m.revision - rapid.Uint32Max(m.revision).Draw(t, "lag"), Isolation: pb.Isolation(rapid.IntRange(0, 1).Draw(t, "isolation"))}
			for _, item := range rapid.SliceOfNDistinct(rapid.SampledFrom([]string{"a", "ab", "b", "c"}), 1, 2, rapid.ID).Draw(t, "items") {
				c.Edits = append(c.Edits, edit(item, rapid.SampledFrom([]string{"", "x", "yy"}).Draw(t, "definition"))...)
			}

			want := m.commit(c, g.Now)
			if rapid.Bool().Draw(t, "staged") {
				g.stage(c)
			}

			g.expectCommit(want, c)
			g.advance(rapid.SampledFrom([]fsm.Time{0, 1, tombstoneTTL / 2}).Draw(t, "pause"))

			maps.DeleteFunc(m.history, func(_ string, h []*pb.Version) bool {
				last := h[len(h)-1]
				if last.Definition != "" || last.Updated+tombstoneTTL > int64(g.Now) {
					return false
				}
				m.barrier = max(m.barrier, last.Revision)
				return true
			})
		}

		m.compare(t, g.rows())
	})
}

func TestReservationBlocksOtherWritersButNotKillSwitch(t *testing.T) {
	g := newTestCatalog(t)
	g.expectCommit(1, &pb.Commit{Edits: edit("a", "x")})
	g.expectCommit(2, &pb.Commit{Base: 1, Edits: edit("b", "x"), Isolation: wholeSet})
	g.expectCommit("stale", &pb.Commit{Writer: 7, Edits: edit("b", "y")})
	g.expectCommit("stale", &pb.Commit{Base: 2, Writer: 8, Edits: edit("c", "x")})
	g.expectCommit(3, &pb.Commit{Base: 1, Isolation: kill, Edits: edit("a", "")})
	g.expectCommit(4, &pb.Commit{Base: 2, Writer: 7, Edits: edit("b", "y")})
	g.expectCommit(5, &pb.Commit{Base: 2, Edits: edit("c", "x")})

	g.expectCommit("stale", &pb.Commit{Writer: 9, Edits: edit("b", "z")}) // writer 9 never retries, so its reservation must expire
	g.advance(reservationTTL)
	g.expectCommit(6, &pb.Commit{Base: 5, Edits: edit("c", "y")})
}

func TestCommitIsStaleIfParentChanged(t *testing.T) {
	g := newTestCatalog(t)
	g.capacity.Sets = 2
	g.expectCommit(1, &pb.Commit{Edits: edit("a", "x")})
	g.expectCommit("stale", &pb.Commit{Set: "2", Parent: "s", Edits: edit("a", "x")})
	g.expectCommit(1, &pb.Commit{Set: "2", Parent: "s", ParentRevision: 1, Edits: edit("a", "x")})
}

func TestFullClusterRejectsOnlyGrowth(t *testing.T) {
	g := newTestCatalog(t)
	g.capacity.Items = 1
	g.capacity.Bytes = 3
	g.expectCommit(1, &pb.Commit{Edits: edit("a", "x")})
	g.expectCommit(fsm.Exhausted, &pb.Commit{Set: "2", Edits: edit("a", "")})
	g.expectCommit(fsm.Exhausted, &pb.Commit{Edits: edit("b", "x")})
	g.expectCommit(fsm.Exhausted, &pb.Commit{Base: 1, Edits: edit("a", "xxxx")})
	g.capacity.HistoryBytes = 1
	g.expectCommit(fsm.Exhausted, &pb.Commit{Base: 1, Edits: edit("a", "xx")})
	g.capacity.Reset()
	g.expectCommit(2, &pb.Commit{Base: 1, Isolation: kill, Edits: edit("a", "")})
	g.expectCommit(3, &pb.Commit{Base: 2, Edits: edit("a", "")})
}

func TestItemHistoryIsBounded(t *testing.T) {
	g := newTestCatalog(t)
	for base := range uint32(maxVersions + 1) {
		g.expectCommit(base+1, &pb.Commit{Base: base, Edits: edit("a", "x")})
	}

	if first, second := must(VersionAt(g.rows(), "s", "a", 1)), must(VersionAt(g.rows(), "s", "a", 2)); first != nil || second == nil {
		t.Errorf("got the versions %v and %v, want only the second", first, second)
	}
}

func TestChunksAndIdempotencyRecordsExpire(t *testing.T) {
	g := newTestCatalog(t)
	g.expectCommit(1, &pb.Commit{Request: "r", Edits: edit("a", "x")})
	g.expectCommit(1, &pb.Commit{Request: "r", Base: 1, Edits: edit("a", "y")})

	late := g.stage(&pb.Commit{Edits: edit("b", "x")})
	g.advance(fsm.MaxRetention)
	g.expectCommit(fsm.Expired, late)
	if got := must(Totals(g.rows())).StagedBytes; got != 0 {
		t.Errorf("got %d staged bytes, want 0", got)
	}

	g.expectCommit(2, &pb.Commit{Request: "r", Base: 1, Edits: edit("a", "y")})
}

func TestEncodingsDoNotChange(t *testing.T) {
	compareEncodings(t, fsm.MinLevel, "rows.txt")
	compareEncodings(t, fsm.FairShareLevel, "rows-level6.txt")
}

func TestEmptySetReleasesCapacityAfterTombstonesExpire(t *testing.T) {
	g := newTestCatalog(t)
	g.expectCommit(1, &pb.Commit{Edits: edit("a", "x")})
	g.expectCommit(2, &pb.Commit{Base: 1, Edits: edit("a", "")})

	g.Now += tombstoneTTL
	g.Sweep()
	if used := must(Totals(g.rows())).Used; used.Sets != 0 || used.HistoryBytes != 0 {
		t.Errorf("usage after the tombstone expired = %v, want no sets and no history", used)
	}

	g.expectCommit(3, &pb.Commit{Base: 2, Edits: edit("a", "x")})
	if used := must(Totals(g.rows())).Used; used.Sets != 1 {
		t.Errorf("usage after a new write = %v, want 1 set", used)
	}
}

func TestStageEnforcesFairSharePerOwner(t *testing.T) {
	shard := messagetest.New(t, Definitions())
	stage := func(owner uint64, index uint32, bytes int) error {
		_, err := messagetest.Do[pb.Receipt](shard, OpStage, &pb.Chunk{Upload: owner, Owner: owner, Index: index, Data: make([]byte, bytes)})
		return err
	}
	if err := stage(1, 0, maxStagedBytes/2); err != nil {
		t.Fatal(err)
	}
	if stage(1, 1, 1) == nil {
		t.Error("staging more than half of maxStagedBytes for one owner succeeded, want an error")
	}

	if err := stage(2, 0, 1); err != nil {
		t.Errorf("staging for a second owner: got %v, want no error", err)
	}
}

// compareEncodings compares an encoded commit, and the rows stored at a feature level, with golden files.
func compareEncodings(t *testing.T, level int, file string) {
	g := newTestCatalog(t)
	g.Level = level

	c := &pb.Commit{
		Isolation: wholeSet, Actor: "ann", Reason: "why", Request: "r",
		Edits: append(edit("gone", ""), &pb.Edit{Item: "flag/a", Definition: "{}", KilledVariant: "off", Action: "create"}),
	}

	g.expectCommit(1, c)
	g.expectCommit("stale", &pb.Commit{Writer: 7, Edits: edit("b", "x")})
	g.do(OpStage, &pb.Chunk{Upload: 1, Index: 2, Data: []byte("x")})
	c.Base = 1
	c.Upload = 2
	c.Chunks = 3
	c.Writer = 4
	c.Parent = "p"
	c.ParentRevision = 5
	messagetest.Golden(t, "commit", c)
	var rows strings.Builder
	it := must(g.rows().Iter(nil, nil))
	defer it.Close()

	for it.Next() {
		fmt.Fprintf(&rows, "%q %x\n", it.Key(), it.Value())
	}

	fsmtest.GoldenFile(t, file, rows.String())
}
