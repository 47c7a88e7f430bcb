package files

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/storage/kv"
)

// SlotOf returns the slot of a request, or false if it is for a shard as a whole.
func SlotOf(request any) (uint16, bool) {
	switch req := request.(type) {
	case *state.Create:
		return blobs.SlotOf(req.File.GetId()), true
	case interface{ GetFile() []byte }:
		return blobs.SlotOf(req.GetFile()), true
	case interface{ GetRef() *state.Ref }:
		return blobs.SlotOf(req.GetRef().GetFile()), true
	}
	return 0, false
}

func callSlots(_ uint8, request any) (fsm.SlotRange, bool) {
	if slot, ok := SlotOf(request); ok {
		return fsm.OneSlot(slot), true
	}
	return blobs.Touches(request)
}

func rowSlot(key, _ []byte) (slot uint16, ok bool) {
	switch {
	case len(key) > slotSize && key[0] == ownerUsages.Prefix:
		return binary.BigEndian.Uint16(key[len(key)-slotSize:]), true
	case len(key) <= IDSize, key[0] == usages.Prefix, key[0] == days.Prefix, key[0] == blobs.PendingPrefix:
		return 0, false
	case blobs.Owns(key):
		return blobs.RowSlot(key), true
	case key[0] == index.Prefix:
		return blobs.SlotOf(key[len(key)-IDSize:]), true
	}
	return blobs.SlotOf(key[1:]), true
}

// inherit implements fsm.Type.Inherit. In a split, the child gets none of the per-shard totals; the parent keeps them all.
func inherit(_, _ []byte) ([]byte, bool) { return nil, false }

// load implements fsm.Type.Load. Only the shard with OwnsFirstSlot adds the totals, so that they are counted once.
func load(tx *fsm.Tx, from fsm.Origin, key, value []byte) error {
	if blobs.Owns(key) {
		return blobs.Load(tx, key, value)
	}
	if len(key) < 2 {
		return message.ErrUnknownKey
	}

	switch table, k := key[0], string(key[1:]); {
	case table == files.Prefix:
		return files.LoadIf(tx, key, value, func(f *state.File) bool { return isValidFile(f, k) })
	case table == pages.Prefix && len(k) == IDSize+4:
		return pages.Load(tx, key, value)
	case table == byIdempotencyKey.Prefix && len(k) == IDSize:
		return byIdempotencyKey.Load(tx, key, value)
	case table == outbox.Prefix && len(k) == IDSize:
		return outbox.Load(tx, key, value)
	case table == index.Prefix && len(k) > CursorSize:
		return index.Load(tx, key, value)
	case table == ownerUsages.Prefix && len(k) > slotSize:
		return ownerUsages.Load(tx, key, value)
	case table == blobs.PendingPrefix:
		return blobs.LoadPending(tx, from, key, value)
	case table == usages.Prefix:
		part, err := usages.Decode(value)
		if err != nil || !from.OwnsFirstSlot {
			return err
		}
		return addUsage(tx, k, part)
	case table == days.Prefix:
		part, err := days.Decode(value)
		if err != nil || !from.OwnsFirstSlot {
			return err
		}

		sum, err := days.GetNoCopy(tx, k)
		MergeDay(part, sum)
		days.PutNoCopy(tx, k, part)
		return err
	}

	return message.ErrUnknownKey
}

// isValidFile reports whether f can be stored under id.
func isValidFile(f *state.File, id string) bool {
	awaitsJoin := f.Kind == state.Kind_PARTIAL && f.Phase == state.Phase_FINISHED && !f.Joined
	needsOneSegment := f.Phase == state.Phase_UPLOADING || awaitsJoin
	return len(id) == IDSize && id == string(f.Id) && (!needsOneSegment || len(f.Segments) == 1)
}

// inventory records which blobs, and how many rows of each table, a shard's files refer to. check compares it with what is stored.
type inventory struct {
	view                                *fsm.View
	blobs                               map[string]int64 // sizes by id
	pages, outboxRows, indexRows, keyed int              // expected row counts of the page, outbox, index and idempotency key tables
}

// check implements fsm.Type.Check. Every kept blob, and every row except a tombstone, must belong to exactly one file.
func check(r kv.Reader, _ fsm.Time) error {
	in := &inventory{view: fsm.NewView(r, pb.TypeID), blobs: make(map[string]int64)}
	if err := errors.Join(files.Walk(in.view, in.add), in.addTombstones()); err != nil {
		return err
	}

	return errors.Join(
		message.CheckCount(in.view, pages.Prefix, in.pages),
		message.CheckCount(in.view, outbox.Prefix, in.outboxRows),
		message.CheckCount(in.view, index.Prefix, in.indexRows),
		message.CheckCount(in.view, byIdempotencyKey.Prefix, in.keyed),
		blobs.Check(in.view, in.blobs),
		checkOwnerUsage(in.view),
	)
}

func (in *inventory) addTombstones() error {
	return byIdempotencyKey.Each(in.view, "", func(_ string, k *state.Keyed) bool {
		if k.KeepUntil != 0 {
			in.keyed++
		}
		return true
	})
}

// add checks one file's invariants, and counts the rows and blobs that the file refers to.
func (in *inventory) add(_ string, f *state.File) error {
	var size int64
	for _, segment := range f.Segments {
		if err := in.addSegment(segment); err != nil {
			return err
		}
		size += segment.Size
	}

	if storageTallyOf(f) != (tally{}) && size != f.Offset {
		return fmt.Errorf("a file has the offset %d, but parts of %d bytes", f.Offset, size)
	}
	if f.Todo {
		in.outboxRows++
	}
	if len(f.Key) > 0 {
		in.keyed++
	}

	hasWork := f.Notice != "" || slices.ContainsFunc(f.Steps, isUnfinished)
	if hasWork && !f.Todo && f.CheckAt == 0 {
		return errors.New("a file has work that no leader will look at")
	}

	if f.Kind == state.Kind_DERIVED && f.Phase == state.Phase_FINISHED {
		parent, err := files.GetNoCopy(in.view, string(f.Parent))
		if parent.GetPhase() != state.Phase_FINISHED || !slices.Equal(DerivedOf(parent, f.Name).GetId(), f.Id) {
			return errors.Join(err, errors.New("a derived file belongs to no file"))
		}
	}

	for _, key := range indexKeys(f) {
		in.indexRows++
		if row, err := index.GetNoCopy(in.view, key); row == nil {
			return errors.Join(err, errors.New("a file is missing in an index"))
		}
	}
	return nil
}

var errPages = errors.New("the pages of a file are missing, have other sizes than it expects, or share a blob")

func (in *inventory) addSegment(segment *state.Segment) error {
	var offset int64
	for number, start := range segment.Pages {
		in.pages++
		page, err := pages.GetNoCopy(in.view, pageKey(segment.Upload, number))
		if page == nil || start != offset {
			return errors.Join(err, errPages)
		}

		for _, part := range page.Parts {
			if _, isTaken := in.blobs[string(part.Blob)]; isTaken {
				return errPages
			}
			in.blobs[string(part.Blob)] = part.Size
			offset += part.Size
		}
	}

	if offset != segment.Size {
		return errPages
	}
	return nil
}
