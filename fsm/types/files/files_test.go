package files

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"maps"
	"math/rand/v2"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// idOf derives a deterministic id from its arguments.
func idOf(name ...any) []byte {
	sum := sha256.Sum256(fmt.Appendln(nil, name...))
	return sum[:IDSize]
}

// testCluster is a set of in-memory shards that check the state machine's invariants after each log entry.
type testCluster struct {
	t *testing.T
	messagetest.Cluster
	blobs int // number of blobs staged so far
}

func newTestCluster(t *testing.T) *testCluster {
	return &testCluster{t: t, Cluster: messagetest.NewCluster(t, Type(), 1)}
}

// try executes an operation on the shard that owns the request's slot.
func try[R any, P message.Pointer[R], Q any, PQ message.Pointer[Q]](w *testCluster, op uint8, req PQ) (P, error) {
	w.t.Helper()
	slots, _ := callSlots(op, req)
	return messagetest.Do[R, P](w.ShardAt(slots.First), op, req)
}

// do executes an operation, and fails the test on error.
func do[R any, P message.Pointer[R], Q any, PQ message.Pointer[Q]](w *testCluster, op uint8, req PQ) P {
	w.t.Helper()
	r, err := try[R, P](w, op, req)
	if err != nil {
		w.t.Fatalf("operation %d: %v", op, err)
	}
	return r
}

func (w *testCluster) create(id []byte, size int64) {
	do[state.File](w, OpCreate, &state.Create{File: &state.File{Id: id, Space: "s", Owner: "ann", Size: size, Tags: []string{"t"}}})
}

// stage stores a blob of one byte in the slot of a file.
func (w *testCluster) stage(file []byte) *state.Part {
	w.blobs++
	id := append([]byte{file[0], file[1]}, idOf("blob", w.blobs)[2:]...)
	do[blobstate.Nothing](w, blobs.OpWrite, &blobstate.Write{Blob: id, Record: &blobstate.Record{Size: 1, Checksums: []uint32{7}}, Data: []byte{1}})
	return &state.Part{Blob: id, Size: 1}
}

// append appends one byte at offset to an upload whose total length is size. The last byte finishes the file.
func (w *testCluster) append(id []byte, offset, size int64) *state.Appended {
	req := &state.Append{File: id, Offset: offset, Part: w.stage(id), ContentType: "text/plain"}
	if offset+1 == size {
		req.Ending = &state.Ending{Sha256: idOf("digest"), Steps: []*state.Step{{Name: pb.Scan, State: pb.Waiting}}, Lifetime: 10 * Day}
	}
	return do[state.Appended](w, OpAppend, req)
}

// passDays advances shard time by n days, acknowledging pending webhook events as a leader would. It returns the number of rows left.
func (w *testCluster) passDays(n int) (rows int) {
	for range n {
		for _, s := range w.Cluster {
			todo, _ := messagetest.Do[state.Ids](s, OpTodo, &state.Ids{})
			for _, id := range todo.Ids {
				f := do[state.Appended](w, OpRow, &state.Ref{File: id}).File
				do[state.Empty](w, OpChecked, &state.Checked{File: id, Revision: f.Revision, Noticed: f.Notice})
			}
		}
		rows = w.Advance(Day)
	}
	return rows
}

func TestAppendExtendsUploadAndAbandonedUploadExpires(t *testing.T) {
	w := newTestCluster(t)
	slow := idOf("slow")
	abandoned := idOf("abandoned")
	w.create(slow, 4)
	w.create(abandoned, 4)
	w.append(abandoned, 0, 4)
	w.stage(abandoned) // never appended, as if the node had crashed

	w.append(slow, 0, 4)
	for offset := int64(1); offset < 4; offset++ {
		w.Advance(Day - 1)
		if !w.append(slow, offset, 4).Accepted {
			t.Fatalf("the byte at %d was rejected", offset)
		}
	}

	if got := w.append(abandoned, 1, 4); got.File != nil {
		t.Errorf("got the abandoned upload {%v}, want none", got.File)
	}
	if got := StateOf(do[state.File](w, OpFile, &state.Ref{File: slow})); got != pb.Processing {
		t.Errorf("got the state %s, want processing", got)
	}
	if rows := w.passDays(DaysKept + 1); rows != 0 {
		t.Errorf("after the expiry of both, %d rows are left:\n%s", rows, w.Cluster[0].Dump())
	}
}

// The model tracks the offset of each file. The shard must agree with it after any sequence of commands, and must have no rows left
// once everything has expired.
func TestRandomCommandsKeepOffsetsAndLeaveNoOrphan(t *testing.T) {
	const count, size = 6, 3
	for seed := range uint64(20) {
		w := newTestCluster(t)
		rng := rand.New(rand.NewPCG(seed, 0))

		offsets := make(map[int]int64)
		for i := range count {
			w.create(idOf(i), size)
			offsets[i] = 0
			if i%2 == 0 {
				w.append(idOf(i), 0, size)
				offsets[i] = 1
			}
		}

		elapsed := 0
		for round := range 80 {
			i := rng.IntN(count)
			ref := &state.Ref{File: idOf(i)}
			want, exists := offsets[i]

			switch rng.IntN(12) {
			case 0:
				if _, err := try[state.Empty](w, OpDelete, ref); (err == nil) != exists {
					t.Fatalf("seed %d: OpDelete = %v, want success: %v", seed, err, exists)
				}
				delete(offsets, i)
			case 1:
				verdict := []string{pb.Clean, pb.Infected}[rng.IntN(2)]
				_, _ = try[state.File](w, OpReport, &state.Report{Ref: ref, Step: &state.Step{Name: pb.Scan, State: pb.Done}, Scan: verdict, Words: []string{"w"}})
			case 2, 3:
				derived := &state.File{Id: idOf("derived", round), Kind: state.Kind_DERIVED, Parent: ref.File, Space: "s", Name: fmt.Sprint(rng.IntN(2)), Size: 1}
				do[state.File](w, OpCreate, &state.Create{File: derived})
				w.append(derived.Id, 0, 1)
			case 4:
				w.Advance(10 * 60 * 1000)
				if elapsed += 10 * 60 * 1000; elapsed >= emptyUploadLifetime {
					maps.DeleteFunc(offsets, func(_ int, offset int64) bool { return offset == 0 })
				}
			default:
				offset := max(0, want+int64(rng.IntN(4)/3)*int64(rng.IntN(3)-1))
				accepted := exists && offset == want && want < size
				if got := w.append(ref.File, offset, size); got.Accepted != accepted {
					t.Fatalf("seed %d: append at offset %d to a file at offset %d: unexpected Accepted = %v", seed, offset, want, got.Accepted)
				}
				if accepted {
					offsets[i]++
				}
			}
		}

		if rows := w.passDays(DaysKept + 1); rows != 0 {
			t.Fatalf("seed %d: %d rows are left:\n%s", seed, rows, w.Cluster[0].Dump())
		}
	}
}

func TestUploadsAndUsageSurviveSplitsAndRestores(t *testing.T) {
	const count, size = 12, 3
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		w := &testCluster{t: t}
		var offset int64
		return func(c messagetest.Cluster) {
			w.Cluster = c
			for i := range count {
				if offset == 0 {
					w.create(idOf(i), size)
				}
				if got := w.append(idOf(i), offset, size); got.Accepted != (offset < size) {
					t.Fatalf("append at offset %d: unexpected Accepted = %v", offset, got.Accepted)
				}
			}

			offset++
			usage := &state.Usage{}

			day := &state.Day{}
			found := 0
			for _, s := range c {
				totals, _ := messagetest.Do[state.Totals](s, OpUsage, &state.ReadUsage{Space: "s", Days: 1})
				MergeUsage(usage, totals.Usage)
				for _, d := range totals.Days {
					MergeDay(day, d)
				}
				page, _ := messagetest.Do[state.Found](s, OpSearch, &state.Search{Space: "s", Tag: "t", Limit: count})
				found += len(page.Files)
			}

			want := &state.Usage{Uploading: count, OtherBytes: count * size}
			if offset >= size {
				want = &state.Usage{Types: []*state.TypeUsage{{ContentType: "text/plain", Files: count, Bytes: count * size}}}
			}
			if !proto.Equal(usage, want) || day.Started != count || found != count {
				t.Errorf("got usage {%v}, daily totals {%v} and %d search results, want usage {%v} and %d files", usage, day, found, want, count)
			}
		}
	})
}

// createKeyed sends a create command with an idempotency key, and reports whether the command created a new file.
func (w *testCluster) createKeyed(id, replaces []byte) bool {
	f := &state.File{Id: id, Key: keyOf(id), Space: "s", Size: 1}
	return bytes.Equal(do[state.File](w, OpCreate, &state.Create{File: f, Replaces: replaces}).Id, id)
}

// keyOf returns an idempotency key in the slot of the file id. All files in one slot get the same key.
func keyOf(id []byte) []byte { return inSlotOf(id, "key") }

// inSlotOf returns a new id that is derived from name and is in the same slot as id.
func inSlotOf(id []byte, name string) []byte { return append([]byte{id[0], id[1]}, idOf(name)[2:]...) }

func TestCreateReusesKeyOnlyIfReplacesMatchesTombstone(t *testing.T) {
	w := newTestCluster(t)
	first := idOf("first")
	second := inSlotOf(first, "second")
	late := inSlotOf(first, "late")
	w.createKeyed(first, nil)
	do[state.Empty](w, OpDelete, &state.Ref{File: first})

	w.Advance(fsm.MaxDeadline)
	if w.createKeyed(late, nil) {
		t.Error("a request from before the deletion has created a file")
	}
	if !w.createKeyed(second, do[state.File](w, OpKeyed, &state.Ref{File: keyOf(first)}).Id) {
		t.Error("a request from after the deletion has created no file")
	}

	w.Advance(tombstoneLifetime)
	if got := do[state.File](w, OpKeyed, &state.Ref{File: keyOf(first)}); !bytes.Equal(got.Id, second) {
		t.Errorf("after the tombstone's lifetime: OpKeyed = {%v}, want the second file", got)
	}

	do[state.Empty](w, OpDelete, &state.Ref{File: second})
	if w.createKeyed(late, first) {
		t.Error("a request sent after the first deletion but before the second has created a file")
	}

	if rows := w.passDays(DaysKept + 1); rows != 0 {
		t.Errorf("%d rows are left:\n%s", rows, w.Cluster[0].Dump())
	}
}

func TestDeleteWritesNoTombstoneBelowTombstoneLevel(t *testing.T) {
	w := newTestCluster(t)
	first := idOf("first")
	w.Cluster[0].Level = tombstoneLevel - 1
	w.createKeyed(first, nil)

	do[state.Empty](w, OpDelete, &state.Ref{File: first})
	if !w.createKeyed(inSlotOf(first, "second"), nil) {
		t.Error("create with a reused key was rejected, but an older node would accept it")
	}
}

func TestTombstoneSurvivesSplitsAndRestoresUntilExpiry(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		w := &testCluster{t: t}
		round := 0
		return func(c messagetest.Cluster) {
			w.Cluster = c
			round++

			for i := range 12 {
				id := idOf(i)
				if round == 1 {
					w.createKeyed(id, nil)
					do[state.Empty](w, OpDelete, &state.Ref{File: id})
				}

				_, err := try[state.File](w, OpKeyed, &state.Ref{File: keyOf(id)})
				if isKept := err == nil; isKept != (round <= 3) {
					t.Fatalf("round %d: OpKeyed = %v, want a tombstone only in the first three rounds", round, err)
				}
			}

			if round == 3 {
				w.Advance(tombstoneLifetime)
			}
		}
	})
}

func TestSweepDropsAllPagesOfDeletedFile(t *testing.T) {
	const size = 2*PartsPerPage + 1
	w := newTestCluster(t)
	id := idOf("large")
	w.create(id, size)

	for offset := range int64(size) {
		w.append(id, offset, size)
	}

	if got := do[state.File](w, OpFile, &state.Ref{File: id}).Segments[0].Pages; fmt.Sprint(got) != "[0 64 128]" {
		t.Errorf("got pages at %v, want one for each 64 parts", got)
	}

	do[state.Empty](w, OpDelete, &state.Ref{File: id})
	w.Advance(fsm.Time(1))
	if got := do[state.Appended](w, OpRow, &state.Ref{File: id}).File; len(got.Segments) != 0 || got.Owner != "" {
		t.Errorf("got the deleted file {%v}, want it to have no segments and no owner", got)
	}
}

// Old logs and databases must stay readable, so the golden files may only be extended.
func TestStoredFormatsMatchGoldenFiles(t *testing.T) {
	w := newTestCluster(t)
	w.Cluster[0].Level = OwnersLevel - 1
	id := idOf("golden")
	w.create(id, 1)
	w.append(id, 0, 1)
	fsmtest.GoldenFile(t, "rows.golden", w.Cluster[0].Dump())
	messagetest.GoldenFields(t, state.File_holdfast_filestate_v1_rows_proto, state.File_holdfast_filestate_v1_ops_proto, blobstate.File_holdfast_blobstate_v1_blobs_proto)
}
