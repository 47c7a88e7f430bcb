package activity

import (
	"crypto/sha256"
	"fmt"
	"math/rand/v2"
	"testing"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/blobs/blobstate"
	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
)

const day = 24 * 3600 * 1000

func hashOf(name ...any) []byte {
	sum := sha256.Sum256(fmt.Appendln(nil, name...))
	return sum[:HashSize]
}

// world has one partition in shards that check the invariants of the type after each entry.
type world struct {
	t *testing.T
	messagetest.Cluster
	id    []byte
	blobs int
}

func newWorld(t *testing.T) *world {
	return &world{t: t, Cluster: messagetest.NewCluster(t, Type(), 1), id: pages.Partition(hashOf("project")[:pages.OwnerSize], 1, 4)}
}

func do[R any, P message.Of[R], Q any, PQ message.Of[Q]](w *world, op uint8, q PQ) P {
	w.t.Helper()
	r, err := messagetest.Do[R, P](w.At(pages.SlotOf(w.id)), op, q)
	if err != nil {
		w.t.Fatalf("operation %d: %v", op, err)
	}
	return r
}

func (w *world) append(links ...*state.Link) {
	do[state.Empty](w, OpAppend, &state.Append{Partition: w.id, Page: []byte("page"), Weight: 10, Links: links})
}

func (w *world) list(op uint8) *state.Listed {
	return do[state.Listed](w, op, &state.List{Partition: w.id})
}

func (w *world) read(from uint64) *pagestate.Pages {
	return do[pagestate.Pages](w, pages.OpRead, &pagestate.Read{Partition: w.id, From: from, MaxBytes: 1 << 20})
}

// flushPages stages a file, and flushes the pages of a list.
func (w *world) flushPages(listed *state.Listed) (accepted bool) {
	w.blobs++
	blob := append(w.id[:2:2], hashOf("blob", w.blobs)[2:]...)
	do[blobstate.Nothing](w, blobs.OpWrite, &blobstate.Write{Blob: blob, Record: &blobstate.Record{Size: 1, Checksums: []uint32{7}}, Data: []byte{1}})
	q := &state.Replace{Partition: w.id, Version: listed.Partition.Version, Sealed: listed.End, Add: []*state.File{{Blob: blob, Bytes: 1}}}
	return do[state.Replaced](w, OpReplace, q).Accepted
}

func linkOf(device, user string, time int64) *state.Link {
	return &state.Link{AnonymousHash: hashOf(device), UserHash: hashOf(user), AnonymousId: device, UserId: user, Time: time, DeviceTime: time}
}

func TestOfTwoLeadersOnlyOneFlushesAndTheOtherLeavesNoBlob(t *testing.T) {
	w := newWorld(t)
	w.append()
	listed := w.list(OpFiles)

	w.append()
	if first, second := w.flushPages(listed), w.flushPages(listed); !first || second {
		t.Errorf("the two were accepted: %v and %v, want only the first", first, second)
	}

	w.Pass(FlushedPagesFor - 1)
	if got := len(w.read(0).Pages); got != 2 {
		t.Errorf("got %d pages, want the flushed one to stay for the stream", got)
	}

	if rows := w.Pass(1); rows != 6 || w.read(0).Head.First != 1 {
		t.Errorf("got these rows, want the partition, its head, one page, and one file with its record and block:\n%s", w.Cluster[0].Dump())
	}
}

func TestNumbersOfPagesJumpAfterARecoveryAndTheEraChangesWithARestore(t *testing.T) {
	w := newWorld(t)
	w.append()
	w.Cluster[0].Recoveries = 1
	w.append()

	before := w.read(1)
	if got := before.Pages[0].Number; got < 1<<40 {
		t.Errorf("got the number %d, want one above all that lost replicas can have used", got)
	}

	w.Cluster = w.Split()
	if got := w.read(1).Head.Era; got != before.Head.Era {
		t.Errorf("after a split: got the era %d, want %d", got, before.Head.Era)
	}

	w.Cluster = w.Restore(1)
	if got := w.read(1).Head.Era; got == before.Head.Era {
		t.Errorf("after a restore: got the same era %d, want another", got)
	}
}

func TestADeletionCoversEventsFromANodeWhoseClockIsAhead(t *testing.T) {
	w := newWorld(t)
	ahead := int64(w.Cluster[0].Now) + day
	do[state.Empty](w, OpAppend, &state.Append{Partition: w.id, Page: []byte("page"), Latest: ahead})
	do[state.Forgotten](w, OpForget, &state.Forget{Partition: w.id, Hash: hashOf("ann")})

	marker := w.list(OpMarkers).Markers[0]
	if old, next := FateOf(marker, ahead, ahead, ahead), FateOf(marker, ahead+1, ahead+1, ahead+1); old != Erased || next != Kept {
		t.Errorf("got the fates %d and %d, want the stored event erased and a later one kept", old, next)
	}
}

// The model: whatever the order, a device belongs to its first user. If that one is deleted, it is marked or has another user.
func TestADeviceFollowsItsFirstUser(t *testing.T) {
	const devices = 6
	for seed := range uint64(30) {
		w := newWorld(t)
		rng := rand.New(rand.NewPCG(seed, 0))

		first := make(map[string]*state.Link)
		deleteAt := rng.IntN(20)
		for round, time := range rng.Perm(20) {
			if round == deleteAt {
				do[state.Forgotten](w, OpForget, &state.Forget{Partition: w.id, Hash: hashOf("u0")})
			}

			l := linkOf(fmt.Sprint("d", rng.IntN(devices)), fmt.Sprint("u", rng.IntN(3)), int64(time))
			if old := first[l.AnonymousId]; old == nil || l.Time < old.Time {
				first[l.AnonymousId] = l
			}
			w.append(l)
		}

		owners := make(map[string]string)
		marked := make(map[string]bool)

		for _, l := range w.list(OpLinks).Links {
			owners[l.AnonymousId] = l.UserId
		}

		for _, m := range w.list(OpMarkers).Markers {
			marked[string(m.Hash)] = true
		}

		for i := range devices {
			device := fmt.Sprint("d", i)
			isRight := owners[device] == first[device].GetUserId()
			if first[device].GetUserId() == "u0" {
				isRight = owners[device] != "u0" && (marked[string(hashOf(device))] || owners[device] != "")
			}
			if !isRight {
				t.Fatalf("seed %d: %s belongs to %q, but its first link is {%v}", seed, device, owners[device], first[device])
			}
		}
	}
}

func TestAPartitionSurvivesSplitsAndRestores(t *testing.T) {
	messagetest.Moves(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		w := newWorld(t)
		rounds := 0
		return func(c messagetest.Cluster) {
			w.Cluster = c
			rounds++
			w.append(linkOf(fmt.Sprint("d", rounds), "ann", 1))
			do[state.Forgotten](w, OpForget, &state.Forget{Partition: w.id, Hash: hashOf("u", rounds)})
			do[state.Empty](w, OpReject, &state.Reject{Partition: w.id, Rejections: []*state.Rejection{{Reason: "bad"}}})
			w.flushPages(w.list(OpFiles))

			got := [...]int{len(w.read(0).Pages), len(w.list(OpFiles).Files), len(w.list(OpLinks).Links), len(w.list(OpMarkers).Markers), len(w.list(OpRejections).Rejections)}
			if got != [...]int{rounds, rounds, rounds, rounds, rounds} {
				t.Errorf("got %v pages, files, links, markers and rejections, want %d of each", got, rounds)
			}
		}
	})
}

func TestALargePartitionIsDroppedInStepsAndRejectsLateCommands(t *testing.T) {
	w := newWorld(t)
	var many []*state.Link
	for i := range 2*deleteBatchSize + 1 {
		many = append(many, linkOf(fmt.Sprint(i), "ann", 1))
	}

	w.append(many...)
	w.flushPages(w.list(OpFiles))
	do[state.Empty](w, OpDrop, &state.Ref{Partition: w.id})

	w.Pass(1)
	if _, err := messagetest.Do[state.Empty](w.Cluster[0], OpAppend, &state.Append{Partition: w.id, Page: []byte("late")}); err == nil {
		t.Error("a late page was stored")
	}

	if rows := w.Pass(day); rows != 0 {
		t.Errorf("%d rows are left:\n%s", rows, w.Cluster[0].Dump())
	}
}

// Old logs and databases must stay readable, so the files may only grow.
func TestStoredFormatsStayTheSame(t *testing.T) {
	for file, level := range map[string]int{"rows.golden": fsm.IsolationLevel - 1, "rows-level14.golden": fsm.IsolationLevel} {
		w := newWorld(t)
		w.Cluster[0].Level = level
		w.append(linkOf("d", "ann", 1))
		w.flushPages(w.list(OpFiles))
		do[state.Forgotten](w, OpForget, &state.Forget{Partition: w.id, Hash: hashOf("bob"), Alias: "a"})
		do[state.Empty](w, OpReject, &state.Reject{Partition: w.id, Rejections: []*state.Rejection{{Reason: "bad"}}})
		fsmtest.GoldenFile(t, file, w.Cluster[0].Dump())
	}

	messagetest.GoldenFields(t, state.File_holdfast_activitystate_v1_activity_proto, pagestate.File_holdfast_pagestate_v1_pages_proto)
}
