package files

import (
	"bytes"
	"crypto/sha256"
	"fmt"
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

func idOf(name ...any) []byte {
	sum := sha256.Sum256(fmt.Appendln(nil, name...))
	return sum[:IDSize]
}

// world has shards, which check the invariants of the type after each entry.
type world struct {
	t *testing.T
	messagetest.Cluster
	blobs int
}

func newWorld(t *testing.T) *world {
	return &world{t: t, Cluster: messagetest.NewCluster(t, Type(), 1)}
}

func try[R any, P message.Of[R], Q any, PQ message.Of[Q]](w *world, op uint8, q PQ) (P, error) {
	w.t.Helper()
	slots, _ := touches(op, q)
	return messagetest.Do[R, P](w.At(slots.First), op, q)
}

func do[R any, P message.Of[R], Q any, PQ message.Of[Q]](w *world, op uint8, q PQ) P {
	w.t.Helper()
	r, err := try[R, P](w, op, q)
	if err != nil {
		w.t.Fatalf("operation %d: %v", op, err)
	}
	return r
}

func (w *world) create(id []byte, size int64) {
	do[state.File](w, OpCreate, &state.Create{File: &state.File{Id: id, Space: "s", Owner: "ann", Size: size, Tags: []string{"t"}}})
}

// stage stores a blob of one byte in the slot of a file.
func (w *world) stage(file []byte) *state.Part {
	w.blobs++
	id := append([]byte{file[0], file[1]}, idOf("blob", w.blobs)[2:]...)
	do[blobstate.Nothing](w, blobs.OpWrite, &blobstate.Write{Blob: id, Record: &blobstate.Record{Size: 1, Checksums: []uint32{7}}, Data: []byte{1}})
	return &state.Part{Blob: id, Size: 1}
}

func (w *world) append(id []byte, offset, size int64) *state.Appended {
	q := &state.Append{File: id, Offset: offset, Part: w.stage(id), ContentType: "text/plain"}
	if offset+1 == size {
		q.Ending = &state.Ending{Sha256: idOf("digest"), Steps: []*state.Step{{Name: pb.Scan, State: pb.Waiting}}, Lifetime: 10 * Day}
	}
	return do[state.Appended](w, OpAppend, q)
}

// passDays lets the leaders send all notices meanwhile, and returns the number of rows that are left.
func (w *world) passDays(n int) (rows int) {
	for range n {
		for _, s := range w.Cluster {
			todo, _ := messagetest.Do[state.Ids](s, OpTodo, &state.Ids{})
			for _, id := range todo.Ids {
				f := do[state.Appended](w, OpRow, &state.Ref{File: id}).File
				do[state.Empty](w, OpChecked, &state.Checked{File: id, Revision: f.Revision, Noticed: f.Notice})
			}
		}
		rows = w.Pass(Day)
	}
	return rows
}

func TestAnUploadLastsWhileBytesArriveAndAnAbandonedOneLeavesNothing(t *testing.T) {
	w := newWorld(t)
	slow := idOf("slow")
	abandoned := idOf("abandoned")
	w.create(slow, 4)
	w.create(abandoned, 4)
	w.append(abandoned, 0, 4)
	w.stage(abandoned) // its node has crashed

	for offset := range int64(4) {
		w.Pass(Day - 1)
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

// The model is the offset of each file. Whatever happens in between, the shard must agree, and keep no row in the end.
func TestRandomCommandsKeepOffsetsAndLeaveNoOrphan(t *testing.T) {
	const count, size = 6, 3
	for seed := range uint64(20) {
		w := newWorld(t)
		rng := rand.New(rand.NewPCG(seed, 0))

		offsets := make(map[int]int64)
		for i := range count {
			w.create(idOf(i), size)
			offsets[i] = 0
		}

		for round := range 80 {
			i := rng.IntN(count)
			ref := &state.Ref{File: idOf(i)}
			want, exists := offsets[i]

			switch rng.IntN(12) {
			case 0:
				if _, err := try[state.Empty](w, OpDelete, ref); (err == nil) != exists {
					t.Fatalf("seed %d: a deletion got %v, although the model says that the file exists: %v", seed, err, exists)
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
				w.Pass(10 * 60 * 1000)
			default:
				offset := max(0, want+int64(rng.IntN(4)/3)*int64(rng.IntN(3)-1))
				accepted := exists && offset == want && want < size
				if got := w.append(ref.File, offset, size); got.Accepted != accepted {
					t.Fatalf("seed %d: an append at %d to a file at %d was accepted: %v", seed, offset, want, got.Accepted)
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
	messagetest.Moves(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		w := &world{t: t}
		var offset int64
		return func(c messagetest.Cluster) {
			w.Cluster = c
			for i := range count {
				if offset == 0 {
					w.create(idOf(i), size)
				}
				if got := w.append(idOf(i), offset, size); got.Accepted != (offset < size) {
					t.Fatalf("the byte at %d was accepted: %v", offset, got.Accepted)
				}
			}

			offset++
			usage := &state.Usage{}

			day := &state.Day{}
			found := 0
			for _, s := range c {
				totals, _ := messagetest.Do[state.Totals](s, OpUsage, &state.ReadUsage{Space: "s", Days: 1})
				Merge(usage, totals.Usage)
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
				t.Errorf("got {%v}, {%v} and %d files, want {%v} and %d", usage, day, found, want, count)
			}
		}
	})
}

// createKeyed reports whether a creation with an idempotency key has made its file.
func (w *world) createKeyed(id, replaces []byte) bool {
	f := &state.File{Id: id, Key: keyOf(id), Space: "s", Size: 1}
	return bytes.Equal(do[state.File](w, OpCreate, &state.Create{File: f, Replaces: replaces}).Id, id)
}

// keyOf returns the same key for all files of a slot.
func keyOf(id []byte) []byte { return inSlotOf(id, "key") }

func inSlotOf(id []byte, name string) []byte { return append([]byte{id[0], id[1]}, idOf(name)[2:]...) }

func TestOnlyARequestThatKnowsOfADeletionCanUseTheKeyAgain(t *testing.T) {
	w := newWorld(t)
	first := idOf("first")
	second := inSlotOf(first, "second")
	late := inSlotOf(first, "late")
	w.createKeyed(first, nil)
	do[state.Empty](w, OpDelete, &state.Ref{File: first})

	w.Pass(fsm.MaxDeadline)
	if w.createKeyed(late, nil) {
		t.Error("a request from before the deletion has created a file")
	}
	if !w.createKeyed(second, do[state.File](w, OpKeyed, &state.Ref{File: keyOf(first)}).Id) {
		t.Error("a request from after the deletion has created no file")
	}

	w.Pass(tombstoneLifetime)
	if got := do[state.File](w, OpKeyed, &state.Ref{File: keyOf(first)}); !bytes.Equal(got.Id, second) {
		t.Errorf("after the time of the tombstone, the key has the file {%v}, want the second", got)
	}

	do[state.Empty](w, OpDelete, &state.Ref{File: second})
	if w.createKeyed(late, first) {
		t.Error("a request from between two deletions has created a file")
	}

	if rows := w.passDays(DaysKept + 1); rows != 0 {
		t.Errorf("%d rows are left:\n%s", rows, w.Cluster[0].Dump())
	}
}

func TestADeletionLeavesNoTombstoneWhileANodeIsOlder(t *testing.T) {
	w := newWorld(t)
	first := idOf("first")
	w.Cluster[0].Level = tombstoneLevel - 1
	w.createKeyed(first, nil)

	do[state.Empty](w, OpDelete, &state.Ref{File: first})
	if !w.createKeyed(inSlotOf(first, "second"), nil) {
		t.Error("a creation was rejected that an older node accepts")
	}
}

func TestATombstoneSurvivesSplitsAndRestoresAndThenExpires(t *testing.T) {
	messagetest.Moves(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		w := &world{t: t}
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
					t.Fatalf("round %d: the search for a tombstone got the error %v", round, err)
				}
			}

			if round == 3 {
				w.Pass(tombstoneLifetime)
			}
		}
	})
}

func TestALargeFileIsDroppedInSteps(t *testing.T) {
	const size = 2*PartsPerPage + 1
	w := newWorld(t)
	id := idOf("large")
	w.create(id, size)

	for offset := range int64(size) {
		w.append(id, offset, size)
	}

	if got := do[state.File](w, OpFile, &state.Ref{File: id}).Segments[0].Pages; fmt.Sprint(got) != "[0 64 128]" {
		t.Errorf("got pages at %v, want one for each 64 parts", got)
	}

	do[state.Empty](w, OpDelete, &state.Ref{File: id})
	w.Pass(fsm.Time(1))
	if got := do[state.Appended](w, OpRow, &state.Ref{File: id}).File; len(got.Segments) != 0 || got.Owner != "" {
		t.Errorf("got the deleted file {%v}, want one without bytes and owner", got)
	}
}

// Old logs and databases must stay readable, so the files may only grow.
func TestStoredFormatsStayTheSame(t *testing.T) {
	w := newWorld(t)
	id := idOf("golden")
	w.create(id, 1)
	w.append(id, 0, 1)
	fsmtest.GoldenFile(t, "rows.golden", w.Cluster[0].Dump())
	messagetest.GoldenFields(t, state.File_holdfast_filestate_v1_rows_proto, state.File_holdfast_filestate_v1_ops_proto, blobstate.File_holdfast_blobstate_v1_blobs_proto)
}
