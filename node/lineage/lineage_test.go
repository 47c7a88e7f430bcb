package lineage

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
)

// dir is a fake data directory that stores a Record in memory.
type dir struct {
	record   Record
	cluster  string
	storeErr error
}

func (d *dir) open() *Tracker {
	return Open(d.record, func() string { return d.cluster }, func(r Record) error {
		if d.storeErr == nil {
			d.record = r
		}
		return d.storeErr
	})
}

func TestStaleCopyIsRejectedAcrossRestarts(t *testing.T) {
	var original dir
	peer := new(dir).open()
	original.open()

	older := original
	if !peer.Accept("n1", original.open().History()) {
		t.Fatal("the original was rejected")
	}

	for start := range 3 * maxStarts {
		tracker := older.open()
		if peer.Accept("n1", tracker.History()) {
			t.Fatalf("start %d of the copy was accepted", start+1)
		}
		tracker.Retract()
		tracker.save(false)
	}

	for range 3 * maxStarts {
		original.open()
	}

	if !peer.Accept("n1", Parse(original.open().History().String())) {
		t.Error("the original was rejected after restarting many times without contacting the peer")
	}
}

func TestACopyOfARunningNodeIsRejectedOnceTheOriginalHasWritten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var original, other dir
		tracker := original.open()
		peer := other.open()
		older := original
		ctx, stop := context.WithTimeout(t.Context(), 2*MarkInterval)
		defer stop()

		tracker.RecordWrite()
		tracker.Run(ctx, func() { peer.Accept("n1", tracker.History()) })
		peer.Run(ctx, nil)
		if other.open().Accept("n1", older.open().History()) {
			t.Error("the copy was accepted")
		}

		if other.cluster = "recovered"; !other.open().Accept("n1", older.open().History()) {
			t.Error("the copy was rejected after a recovery")
		}
	})
}

func TestAMarkThatCannotBeStoredIsNotAnnounced(t *testing.T) {
	var d dir
	before := d.open().History()
	d.storeErr = errors.New("no space left")
	if got := d.open().History(); !slices.Equal(got, before) {
		t.Errorf("got the history %v, want %v", got, before)
	}
}

func FuzzParse(f *testing.F) {
	f.Add("1:a,2:b")
	f.Fuzz(func(t *testing.T, text string) {
		if h := Parse(text); !slices.Equal(Parse(h.String()), h) {
			t.Errorf("%q changes when it is written and read again", text)
		}
	})
}
