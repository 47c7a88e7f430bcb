package store

import (
	"cmp"
	"context"
	"slices"

	"github.com/zeebo/xxh3"

	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/internal/inject"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
)

// Hour is the length of an hour in milliseconds.
const Hour = 3600 * 1000

// ReadPages returns a partition's pages of events, starting at page number from, and its head (the range of page numbers that
// exist). It stops once the pages total at least maxBytes.
func (s *Store) ReadPages(ctx context.Context, partition []byte, from uint64, maxBytes int) (*pagestate.Pages, error) {
	return Do[pagestate.Pages](ctx, s, pages.OpRead, &pagestate.Read{Partition: partition, From: from, MaxBytes: uint32(maxBytes)})
}

// Decode appends the events of a page to events, and returns the page's weight; see event.FlushCost.
func (s *Store) Decode(events []event.Event, page *pagestate.Page) (_ []event.Event, weight int, _ error) {
	return s.codec.DecodePage(events, page.Data)
}

// Unflushed holds the events of a partition's oldest open pages. A page is open until it has been flushed to a Parquet file.
type Unflushed struct {
	// Events are the events that are not in any file yet, deduplicated and with erasures applied.
	Events []*event.Event
	// End is one more than the number of the last page read. Weight is the total weight of the pages read.
	End    uint64
	Weight int64
}

// Unflushed reads the open pages of a listed partition. It stops after the page that reaches maxWeight, and calls pause between
// steps so that the caller can throttle the work.
func (s *Store) Unflushed(ctx context.Context, partition []byte, listed *state.Listed, tombstones *Tombstones, maxWeight int64, pause func()) (*Unflushed, error) {
	const bytesPerQuery, usualSize = 512 << 10, 140
	u := &Unflushed{End: listed.Partition.Sealed}
	events := make([]event.Event, 0, min(listed.Partition.OpenWeight, maxWeight)/usualSize)
	for u.End < listed.End && u.Weight < maxWeight {
		found, err := s.ReadPages(ctx, partition, u.End, bytesPerQuery)
		if err != nil {
			return nil, err
		}
		if len(found.Pages) == 0 || found.Head.First > u.End {
			return nil, serve.Errorf(serve.Unavailable, "the partition has changed while it was read: try again")
		}

		for _, page := range found.Pages {
			if u.End >= listed.End || u.Weight >= maxWeight {
				break
			}

			var weight int
			if events, weight, err = s.Decode(events, page); err != nil {
				return nil, err
			}

			u.End = page.Number + 1
			u.Weight += int64(weight)
			pause()
		}
	}

	var err error
	u.Events, err = s.deduplicate(ctx, events, listed.Files, tombstones, pause)
	return u, err
}

// dedupKey is the same for all duplicates of an event, which have the same device and device time whenever they arrive.
func dedupKey(e *event.Event) xxh3.Uint128 {
	key := xxh3.HashString128(e.MessageID)
	key.Hi += xxh3.HashString(e.DeviceID())
	key.Lo += uint64(e.DeviceTime / Hour)
	return key
}

// deduplicate keeps the first occurrence of each event, unless the event is erased or already in a file.
func (s *Store) deduplicate(ctx context.Context, events []event.Event, files []*state.File, tombstones *Tombstones, pause func()) ([]*event.Event, error) {
	kept := make([]*event.Event, 0, len(events))
	times := make([]int64, 0, len(events))

	const erased = -1
	indexByKey := make(map[xxh3.Uint128]int32, len(events)) // index into kept
	for i := range events {
		if i%1024 == 0 {
			pause()
		}

		e := &events[i]
		key := dedupKey(e)
		if _, isDuplicate := indexByKey[key]; isDuplicate {
			continue
		}

		indexByKey[key] = int32(len(kept))
		switch tombstones.Apply(e) {
		case machine.Erased:
			indexByKey[key] = erased
			continue
		case machine.Anonymized: // a file may hold it with the original or the anonymized ids, so index both
			indexByKey[dedupKey(e)] = indexByKey[key]
		case machine.Kept:
		}
		kept, times = append(kept, e), append(times, e.DeviceTime)
	}

	for _, f := range mayHaveDuplicates(files, times) {
		table, err := s.Read(ctx, f, event.MessageID|event.DeviceTime|event.IDColumns, nil)
		if err != nil {
			return nil, err
		}

		pause()
		for e := range table.All() {
			if index, isDuplicate := indexByKey[dedupKey(e)]; isDuplicate && index != erased && !inject.On(inject.KeepDuplicates) {
				kept[index] = nil
			}
		}
	}

	return slices.DeleteFunc(kept, func(e *event.Event) bool { return e == nil }), nil
}

// mayHaveDuplicates returns the files whose range of device times covers one of times. Some senders put a new timestamp on
// each retry, so it also returns the newest files that cover the same hours as times. It cannot return all files of those hours,
// because a busy partition has hundreds.
func mayHaveDuplicates(files []*state.File, times []int64) (chosen []*state.File) {
	slices.Sort(times)
	hasTimeIn := func(first, last int64) bool {
		i, _ := slices.BinarySearch(times, first)
		return i < len(times) && times[i] <= last
	}

	spareEvents := 100_000
	for _, f := range slices.SortedFunc(slices.Values(files), func(a, b *state.File) int { return cmp.Compare(b.MaxDeviceTime, a.MaxDeviceTime) }) {
		isInSameHour := hasTimeIn(f.MinDeviceTime/Hour*Hour, (f.MaxDeviceTime/Hour+1)*Hour-1)
		if hasTimeIn(f.MinDeviceTime, f.MaxDeviceTime) || (isInSameHour && spareEvents > 0) {
			chosen = append(chosen, f)
			spareEvents -= int(f.Events)
		}
	}
	return chosen
}
