package files

import (
	"fmt"
	"testing"

	"github.com/holdfastdb/holdfast/fsm/fsmtest"
	"github.com/holdfastdb/holdfast/fsm/message/messagetest"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
)

// createNamed starts an upload of ann's with a declared length of 10 bytes.
func (w *testCluster) createNamed(name string) {
	do[state.File](w, OpCreate, &state.Create{File: &state.File{Id: idOf(name), Space: "s", Owner: "ann", Name: name, Size: 10}})
}

// expectOwned checks that ann has the given number of uploads, and that one of them is found by name.
func (w *testCluster) expectOwned(uploads int64, name string) {
	w.t.Helper()
	usage := &state.OwnerUsage{}
	found := 0
	for _, s := range w.Cluster {
		part, _ := messagetest.Do[state.OwnerUsage](s, OpOwnerUsage, &state.ReadOwnerUsage{Space: "s", Owner: "ann"})
		MergeOwnerUsage(usage, part)
		page, _ := messagetest.Do[state.Found](s, OpSearch, &state.Search{Space: "s", Name: FoldName(name), Limit: 10})
		found += len(page.Files)
	}

	if usage.Uploading != uploads || usage.UploadingBytes != 10*uploads || found != 1 {
		w.t.Errorf("got the usage {%v} and %d files named %s, want %d uploads and 1 file", usage, found, name, uploads)
	}
}

func TestFilesFromBeforeUpgradeCountAndAreFoundThroughoutBackfill(t *testing.T) {
	const old = backfillBatch + 2
	w := newTestCluster(t)
	w.Cluster[0].Level = OwnersLevel - 1
	for i := range old {
		w.createNamed(fmt.Sprint("Old", i))
	}

	w.Cluster[0].Level = OwnersLevel
	w.expectOwned(old, "OLD7")

	do[state.Empty](w, OpDelete, &state.Ref{File: idOf("Old0")})
	w.createNamed("new")
	for range 3 {
		w.expectOwned(old, "old7")
		w.Advance(10)
	}

	totals, _ := messagetest.Do[state.Totals](w.Cluster[0], OpUsage, &state.ReadUsage{Space: "s"})
	if !totals.Usage.Backfill.GetDone() {
		t.Errorf("got the backfill {%v}, want it done", totals.Usage.Backfill)
	}
	w.expectOwned(old, "old7")
}

func TestOwnerUsageAndNamesSurviveSplitsAndRestores(t *testing.T) {
	messagetest.TestRowMigration(t, Type(), func(t *testing.T) func(messagetest.Cluster) {
		w := &testCluster{t: t}
		var count int64
		return func(c messagetest.Cluster) {
			w.Cluster = c
			for range 6 {
				w.createNamed(fmt.Sprint(count))
				count++
			}

			w.expectOwned(count, "0")
			w.Advance(10)
			w.expectOwned(count, "0")
		}
	})
}

func TestUploadWithoutBytesExpiresEarly(t *testing.T) {
	w := newTestCluster(t)
	w.createNamed("empty")
	w.createNamed("begun")
	w.append(idOf("begun"), 0, 10)

	w.Advance(emptyUploadLifetime)
	w.expectOwned(1, "begun")
}

func TestOwnerRowsMatchGoldenFile(t *testing.T) {
	w := newTestCluster(t)
	w.createNamed("Golden")
	w.Advance(10)
	fsmtest.GoldenFile(t, "owners.golden", w.Cluster[0].Dump())
}
