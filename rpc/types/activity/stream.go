package activity

import (
	"bytes"
	"cmp"
	"context"
	"encoding/base64"
	"encoding/binary"
	"slices"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
	"github.com/holdfastdb/holdfast/fsm/pages"
	"github.com/holdfastdb/holdfast/fsm/pages/pagestate"
	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
	"github.com/holdfastdb/holdfast/rpc/types/activity/store"
	"github.com/holdfastdb/holdfast/storage/wire"
)

const (
	maxStreamWait = 60 // seconds
	// pollInterval is the interval at which a long poll checks each partition.
	pollInterval = 100 * time.Millisecond
	// recentPages is the number of pages of events that pb.CursorRecent goes back, summed over all partitions.
	recentPages = 48
	// streamWeight is the total weight of pages (about their uncompressed size; see event.FlushCost) at which a response is full.
	// streamReadBytes is the number of compressed bytes that one poll reads from all partitions together.
	streamWeight, streamReadBytes = 1 << 20, 512 << 10
)

var (
	errCursor     = serve.Invalidf("cursor is not one that the stream has returned")
	errCursorGone = serve.Errorf(serve.Gone, "the cursor is too old, or from before a restore or from another project: "+
		"get the missed events from an export, and start again without a cursor")
	errTooManyWaiters = serve.Errorf(serve.Overloaded, "too many calls wait for events or exports on this node")
)

// position is a cursor's position in one partition.
type position struct {
	// era identifies the partition's sequence of page numbers, so that a cursor from before a restore is detected. It is 0 until
	// the first page is written. next is the number of the next page to read.
	era, next uint64
}

func encodeCursor(p *project.Project, at []position) string {
	raw := bytes.Clone(p.ID())
	for _, one := range at {
		raw = binary.AppendUvarint(binary.AppendUvarint(raw, one.era), one.next)
	}
	return base64.RawURLEncoding.EncodeToString(raw)
}

func decodeCursor(p *project.Project, cursor string) ([]position, error) {
	raw, err := base64.RawURLEncoding.DecodeString(cursor)
	if err != nil || len(raw) <= pages.OwnerSize {
		return nil, errCursor
	}

	rest, isOwn := bytes.CutPrefix(raw, p.ID())
	if !isOwn {
		return nil, errCursorGone
	}

	at := make([]position, len(p.Partitions))
	d := wire.NewDecoder(rest)
	for i := range at {
		at[i] = position{d.Uvarint(), d.Uvarint()}
	}

	if d.Finish("cursor") != nil {
		return nil, errCursor
	}
	return at, nil
}

// startPositions returns the positions for a cursor.
func (s *service) startPositions(ctx context.Context, p *project.Project, cursor string) ([]position, error) {
	if cursor != "" && cursor != pb.CursorNow && cursor != pb.CursorRecent {
		return decodeCursor(p, cursor)
	}

	at := make([]position, len(p.Partitions))
	return at, store.EachPartition(ctx, p, func(ctx context.Context, i int, partition []byte) error {
		found, err := s.store.ReadPages(ctx, partition, 0, 0)
		first := found.GetHead().GetFirst()
		end := found.GetHead().GetNext()
		at[i] = position{found.GetHead().GetEra(), first}

		switch cursor {
		case pb.CursorNow:
			at[i].next = end
		case pb.CursorRecent:
			at[i].next = end - min(end-first, uint64(max(recentPages/len(at), 1)))
		}
		return err
	})
}

// beginLongPoll takes a concurrency slot for a long poll. The returned context is canceled when the node shuts down.
// The caller must call release.
func (s *service) beginLongPoll(ctx context.Context, d time.Duration) (_ context.Context, release func(), _ error) {
	leave, ok := s.waiting.Take(access.From(ctx))
	if !ok {
		return nil, nil, errTooManyWaiters
	}

	ctx, endPoll := serve.LongPoll(ctx, d)
	ctx, stop := serve.CancelOnClose(ctx, s.env.Draining)
	return ctx, func() {
		stop()
		endPoll()
		leave()
	}, nil
}

// stream implements Stream. If there are no events after the cursor, it long-polls for up to wait_seconds.
func (s *service) stream(ctx context.Context, p *project.Project, req *pb.ActivityStreamRequest) (*pb.ActivityStreamResponse, error) {
	var c check.Fields
	wait := time.Duration(c.Millis("wait_seconds", req.WaitSeconds, 0, maxStreamWait)) * time.Millisecond
	if c.Err != nil {
		return nil, c.Err
	}

	at, err := s.startPositions(ctx, p, req.Cursor)
	if err != nil {
		return nil, err
	}

	deadline := time.Now().Add(wait)
	resp, err := s.readEvents(ctx, p, at)
	if err != nil || len(resp.Events) > 0 || wait == 0 {
		return resp, err
	}

	ctx, release, err := s.beginLongPoll(ctx, wait)
	if err != nil {
		return nil, err
	}
	defer release()

	pause := max(pollInterval, time.Duration(len(at))*5*time.Millisecond)
	for len(resp.Events) == 0 && time.Until(deadline) > 0 && sleep.For(ctx, min(pause, time.Until(deadline))) == nil {
		if resp, err = s.readEvents(ctx, p, at); err != nil {
			return nil, err
		}
	}
	return resp, nil
}

// source holds the pages read from one partition, as one input of merge.
type source struct {
	pages []*pagestate.Page
	// end is one more than the partition's highest page number.
	end uint64
	// arrival is the arrival time of pages[0], or 0 if it is not known yet.
	arrival int64
	// taken holds the events chosen for the response.
	taken []event.Event
}

// readEvents returns the events after the positions in at, and advances those positions.
func (s *service) readEvents(ctx context.Context, p *project.Project, at []position) (*pb.ActivityStreamResponse, error) {
	sources := make([]source, len(at))
	err := store.EachPartition(ctx, p, func(ctx context.Context, i int, partition []byte) error {
		found, err := s.store.ReadPages(ctx, partition, at[i].next, streamReadBytes/len(at))
		if err != nil {
			return err
		}

		head := found.Head
		if (at[i].era != 0 && at[i].era != head.GetEra()) || at[i].next < head.GetFirst() {
			return errCursorGone
		}

		at[i].era, sources[i] = head.GetEra(), source{pages: found.Pages, end: head.GetNext()}
		return nil
	})
	if err == nil {
		err = s.merge(ctx, sources, at)
	}

	if err == nil {
		err = store.EachPartition(ctx, p, func(ctx context.Context, i int, partition []byte) error {
			return s.applyDeletions(ctx, p, partition, &sources[i])
		})
	}

	if err != nil {
		return nil, err
	}

	var events []event.Event
	for i := range sources {
		events = append(events, sources[i].taken...)
	}

	slices.SortStableFunc(events, func(a, b event.Event) int {
		return cmp.Or(cmp.Compare(a.Received, b.Received), cmp.Compare(a.Time, b.Time))
	})

	resp := &pb.ActivityStreamResponse{Cursor: encodeCursor(p, at)}
	for i := range events {
		resp.Events = append(resp.Events, events[i].ToProto())
	}
	return resp, nil
}

// merge moves pages from the sources into the response in arrival order, until the response is full, and advances the positions.
func (s *service) merge(ctx context.Context, sources []source, at []position) error {
	const memoryFactor = 8 // the data is in memory as decoded events, as protobuf messages and as JSON
	for sum := 0; sum < streamWeight; {
		i, err := s.oldest(sources, at)
		if err != nil || i < 0 {
			return err
		}

		from := &sources[i]
		var weight int
		if from.taken, weight, err = s.store.Decode(from.taken, from.pages[0]); err != nil {
			return err
		}

		if err := budget.FromContext(ctx).Reserve(ctx, memoryFactor*int64(weight)); err != nil {
			return err
		}

		at[i].next = from.pages[0].Number + 1
		sum += weight
		from.pages = from.pages[1:]
		from.arrival = 0
	}

	return nil
}

// oldest returns the index of the source whose next page arrived first, or -1 if there is none or it cannot be determined.
func (s *service) oldest(sources []source, at []position) (index int, _ error) {
	index = -1
	for i := range sources {
		from := &sources[i]
		if len(from.pages) == 0 {
			if hasUnread := at[i].next < from.end; hasUnread {
				return -1, nil
			}
			continue
		}

		if from.arrival == 0 {
			events, _, err := s.store.Decode(nil, from.pages[0])
			if err != nil {
				return -1, err
			}
			from.arrival = events[0].Received
		}

		if index < 0 || from.arrival < sources[index].arrival {
			index = i
		}
	}

	return index, nil
}

// applyDeletions removes erased and expired events from from.taken, and anonymizes events where a tombstone requires it.
func (s *service) applyDeletions(ctx context.Context, p *project.Project, partition []byte, from *source) error {
	if len(from.taken) == 0 {
		return nil
	}

	tombstones, err := s.store.TombstonesFor(ctx, p, partition, from.taken)
	if err != nil {
		return err
	}

	kept, cutoff := from.taken[:0], p.RetentionCutoff(serve.Now(s.env.Node).UnixMilli())
	for _, e := range from.taken {
		if e.Time >= cutoff && tombstones.Apply(&e) != machine.Erased {
			kept = append(kept, e)
		}
	}

	from.taken = kept
	return nil
}
