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

// fixture holds one partition in a test cluster that checks the type's invariants after every log entry.
type fixture struct {
	t *testing.T
	messagetest.Cluster
	id    []byte
	blobs int
}

func newFixture(t *testing.T) *fixture {
	return &fixture{t: t, Cluster: messagetest.NewCluster(t, Type(), 1), id: pages.Partition(hashOf("project")[:pages.OwnerSize], 1, 4)}
}

func do[R any, P message.Pointer[R], Q any, PQ message.Pointer[Q]](fx *fixture, op uint8, req PQ) P {
	fx.t.Helper()
	resp, err := messagetest.Do[R, P](fx.ShardAt(pages.SlotOf(fx.id)), op, req)
	if err != nil {
		fx.t.Fatalf("operation %d: %v", op, err)
	}
	return resp
}

func (fx *fixture) append(links ...*state.Link) {
	do[state.Empty](fx, OpAppend, &state.Append{Partition: fx.id, Page: []byte("page"), Weight: 10, Links: links})
}

func (fx *fixture) list(op uint8) *state.Listed {
	return do[state.Listed](fx, op, &state.List{Partition: fx.id})
}

func (fx *fixture) read(from uint64) *pagestate.Pages {
	return do[pagestate.Pages](fx, pages.OpRead, &pagestate.Read{Partition: fx.id, From: from, MaxBytes: 1 << 20})
}

// flushPages writes a file blob and tries to replace the listed pages with it. It reports whether the change was accepted.
func (fx *fixture) flushPages(listed *state.Listed) (accepted bool) {
	fx.blobs++
	blob := append(fx.id[:2:2], hashOf("blob", fx.blobs)[2:]...)
	do[blobstate.Nothing](fx, blobs.OpWrite, &blobstate.Write{Blob: blob, Record: &blobstate.Record{Size: 1, Checksums: []uint32{7}}, Data: []byte{1}})
	req := &state.Replace{Partition: fx.id, Version: listed.Partition.Version, Sealed: listed.End, Add: []*state.File{{Blob: blob, Bytes: 1}}}
	return do[state.Replaced](fx, OpReplace, req).Accepted
}

func linkOf(device, user string, time int64) *state.Link {
	return &state.Link{AnonymousHash: hashOf(device), UserHash: hashOf(user), AnonymousId: device, UserId: user, Time: time, DeviceTime: time}
}

func TestCompetingFlushIsRejectedAndLeavesNoBlob(t *testing.T) {
	fx := newFixture(t)
	fx.append()
	listed := fx.list(OpFiles)

	fx.append()
	if first, second := fx.flushPages(listed), fx.flushPages(listed); !first || second {
		t.Errorf("accepted = %v, %v; want true, false", first, second)
	}

	fx.Advance(FlushedPageRetention - 1)
	if got := len(fx.read(0).Pages); got != 2 {
		t.Errorf("got %d pages, want 2, because a flushed page is retained for stream readers", got)
	}

	if rows := fx.Advance(1); rows != 6 || fx.read(0).Head.First != 1 {
		t.Errorf("want rows for the partition, its head, one page, one file, and the file's blob record and block; got:\n%s", fx.Cluster[0].Dump())
	}
}

func TestRecoverySkipsPageNumbersAndRestoreChangesEra(t *testing.T) {
	fx := newFixture(t)
	fx.append()
	fx.Cluster[0].Recoveries = 1
	fx.append()

	before := fx.read(1)
	if got := before.Pages[0].Number; got < 1<<40 {
		t.Errorf("got the number %d, want at least 1<<40, above any page number that lost replicas used", got)
	}

	fx.Cluster = fx.Split()
	if got := fx.read(1).Head.Era; got != before.Head.Era {
		t.Errorf("after a split: got the era %d, want %d", got, before.Head.Era)
	}

	fx.Cluster = fx.Restore(1)
	if got := fx.read(1).Head.Era; got == before.Head.Era {
		t.Errorf("after a restore: got the same era %d, want another", got)
	}
}

func TestDeletionCoversEventsFromNodeWhoseClockIsAhead(t *testing.T) {
	fx := newFixture(t)
	ahead := int64(fx.Cluster[0].Now) + day
	do[state.Empty](fx, OpAppend, &state.Append{Partition: fx.id, Page: []byte("page"), Latest: ahead})
	do[state.Forgotten](fx, OpForget, &state.Forget{Partition: fx.id, Hash: hashOf("ann")})

	marker := fx.list(OpTombstones).Markers[0]
	if old, next := ErasureEffectOf(marker, ahead, ahead, ahead), ErasureEffectOf(marker, ahead+1, ahead+1, ahead+1); old != Erased || next != Kept {
		t.Errorf("ErasureEffectOf = %d and %d, want the stored event erased and a later one kept", old, next)
	}
}

// A device belongs to the user of its first link: by arrival, or by time below firstLinkLevel. If that user is erased, the device
// either has a tombstone or belongs to another user.
func TestDeviceIsLinkedToFirstUser(t *testing.T) {
	const devices = 6
	for seed := range uint64(60) {
		fx := newFixture(t)
		byTime := seed < 30
		if byTime {
			fx.Cluster[0].Level = firstLinkLevel - 1
		}
		rng := rand.New(rand.NewPCG(seed, 0))

		first := make(map[string]*state.Link)
		deleteAt := rng.IntN(20)
		for round, time := range rng.Perm(20) {
			if round == deleteAt {
				do[state.Forgotten](fx, OpForget, &state.Forget{Partition: fx.id, Hash: hashOf("u0")})
			}

			l := linkOf(fmt.Sprint("d", rng.IntN(devices)), fmt.Sprint("u", rng.IntN(3)), int64(time))
			if old := first[l.AnonymousId]; old == nil || (byTime && l.Time < old.Time) {
				first[l.AnonymousId] = l
			}
			fx.append(l)
		}

		owners := make(map[string]string)
		hasTombstone := make(map[string]bool)

		for _, l := range fx.list(OpLinks).Links {
			owners[l.AnonymousId] = l.UserId
		}

		for _, m := range fx.list(OpTombstones).Markers {
			hasTombstone[string(m.Hash)] = true
		}

		for i := range devices {
			device := fmt.Sprint("d", i)
			isRight := owners[device] == first[device].GetUserId()
			if first[device].GetUserId() == "u0" {
				isRight = owners[device] != "u0" && (hasTombstone[string(hashOf(device))] || owners[device] != "")
			}
			if !isRight {
				t.Fatalf("seed %d: %s belongs to %q, but its first link is {%v}", seed, device, owners[device], first[device])
			}
		}
	}
}

func TestPartitionSurvivesSplitsAndRestores(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		fx := newFixture(t)
		rounds := 0
		return func(c messagetest.Cluster) {
			fx.Cluster = c
			rounds++
			fx.append(linkOf(fmt.Sprint("d", rounds), "ann", 1))
			do[state.Forgotten](fx, OpForget, &state.Forget{Partition: fx.id, Hash: hashOf("u", rounds)})
			do[state.Empty](fx, OpReject, &state.Reject{Partition: fx.id, Rejections: []*state.Rejection{{Reason: "bad"}}})
			fx.flushPages(fx.list(OpFiles))

			got := [...]int{len(fx.read(0).Pages), len(fx.list(OpFiles).Files), len(fx.list(OpLinks).Links), len(fx.list(OpTombstones).Markers), len(fx.list(OpRejections).Rejections)}
			if got != [...]int{rounds, rounds, rounds, rounds, rounds} {
				t.Errorf("got %v pages, files, links, tombstones and rejections, want %d of each", got, rounds)
			}
		}
	})
}

func TestLargePartitionIsDroppedInStepsAndRejectsLateCommands(t *testing.T) {
	fx := newFixture(t)
	var many []*state.Link
	for i := range 2*deleteBatchSize + 1 {
		many = append(many, linkOf(fmt.Sprint(i), "ann", 1))
	}

	fx.append(many...)
	fx.flushPages(fx.list(OpFiles))
	do[state.Empty](fx, OpDrop, &state.Ref{Partition: fx.id})

	fx.Advance(1)
	if _, err := messagetest.Do[state.Empty](fx.Cluster[0], OpAppend, &state.Append{Partition: fx.id, Page: []byte("late")}); err == nil {
		t.Error("OpAppend succeeded on a dropped partition, want an error")
	}

	if rows := fx.Advance(day); rows != 0 {
		t.Errorf("%d rows are left:\n%s", rows, fx.Cluster[0].Dump())
	}
}

// Existing logs and databases must stay readable, so the golden files may gain lines but never change existing ones.
func TestStoredFormatsAreStable(t *testing.T) {
	for file, level := range map[string]int{"rows.golden": fsm.IsolationLevel - 1, "rows-level14.golden": fsm.IsolationLevel} {
		fx := newFixture(t)
		fx.Cluster[0].Level = level
		fx.append(linkOf("d", "ann", 1))
		fx.flushPages(fx.list(OpFiles))
		do[state.Forgotten](fx, OpForget, &state.Forget{Partition: fx.id, Hash: hashOf("bob"), Alias: "a"})
		do[state.Empty](fx, OpReject, &state.Reject{Partition: fx.id, Rejections: []*state.Rejection{{Reason: "bad"}}})
		fsmtest.GoldenFile(t, file, fx.Cluster[0].Dump())
	}

	messagetest.GoldenFields(t, state.File_holdfast_activitystate_v1_activity_proto, pagestate.File_holdfast_pagestate_v1_pages_proto)
}
