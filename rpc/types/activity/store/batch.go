package store

import (
	"context"
	"fmt"
	"slices"
	"strings"

	machine "github.com/holdfastdb/holdfast/fsm/types/activity"
	state "github.com/holdfastdb/holdfast/fsm/types/activity/activitystate"
	"github.com/holdfastdb/holdfast/rpc/pages"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/activity/event"
	"github.com/holdfastdb/holdfast/rpc/types/activity/project"
)

// chunk holds encoded events from one request that belong to the same partition.
type chunk struct {
	raw    []byte
	links  []*state.Link
	latest int64
	size   int // of raw and links
	// first and last are the positions of its first and last event in the request.
	first, last int
}

// targetChunkBytes is the size at which a chunk stops taking events. One more event always fits into pages.MaxItemBytes.
const targetChunkBytes = pages.MaxItemBytes / 2

// maxClockAheadMillis is how far, in milliseconds, a device time may be ahead of the arrival time and still raise chunk.latest.
// Tombstones take their time from that value, so without a limit one wrong clock would move every user's tombstone into the future.
const maxClockAheadMillis = 5 * 60 * 1000

// Batch collects the events of one request. It is not safe for concurrent use.
type Batch struct {
	// Stored and Rejected count the events that Add has accepted and rejected.
	Stored, Rejected int
	// Size is the size of the stored events in bytes.
	Size int

	project    *project.Project
	cutoff     int64
	chunks     [][]*chunk // by partition
	rejections []*state.Rejection
}

// NewBatch returns an empty batch with the given arrival time.
func NewBatch(p *project.Project, received int64) *Batch {
	return &Batch{project: p, cutoff: p.RetentionCutoff(received), chunks: make([][]*chunk, len(p.Partitions))}
}

// Add copies an event into the batch, or records it as rejected if reason is not empty. Add may also reject the event itself. It
// returns the rejection reason, or "" if the event was accepted.
func (b *Batch) Add(e *event.Event, reason string) string {
	if reason == "" && e.Time < b.cutoff {
		reason = "it is older than the project's retention_days"
	}

	if reason != "" {
		b.reject(e, reason)
		return reason
	}

	b.Stored++
	list := &b.chunks[b.project.PartitionOf(e.DeviceID())]
	if len(*list) == 0 || (*list)[len(*list)-1].size >= targetChunkBytes {
		const usualBatch = 32 << 10 // bytes
		*list = append(*list, &chunk{raw: make([]byte, 0, usualBatch/len(b.chunks)), first: b.Stored + b.Rejected})
	}

	c := (*list)[len(*list)-1]
	c.last = b.Stored + b.Rejected
	sizeBefore := c.size
	rawBefore := len(c.raw)
	c.raw = e.Append(c.raw)
	c.latest = max(c.latest, e.Received)

	// An event's time is capped at its arrival time, so a duplicate that arrives later can have a later time, up to its device
	// time. Tombstones must cover that duplicate too.
	if e.DeviceTime <= e.Received+maxClockAheadMillis {
		c.latest = max(c.latest, e.DeviceTime)
	}

	c.size += len(c.raw) - rawBefore
	if e.Identifies() {
		anonymous := b.project.Hash(project.ForDevice, e.AnonymousID)
		user := b.project.Hash(project.ForUser, e.UserID)
		l := &state.Link{
			AnonymousHash: anonymous[:], UserHash: user[:], AnonymousId: e.AnonymousID, UserId: e.UserID, Time: e.Time, DeviceTime: e.DeviceTime,
		}
		c.links = append(c.links, l)
		c.size += l.SizeVT() + 4 // with its tag and length
	}

	b.Size += c.size - sizeBefore
	return ""
}

func (b *Batch) reject(e *event.Event, reason string) {
	const maxID = 128
	b.Rejected++
	if len(b.rejections) < machine.MaxRejections {
		id := strings.ToValidUTF8(e.MessageID[:min(len(e.MessageID), maxID)], "")
		b.rejections = append(b.rejections, &state.Rejection{Received: e.Received, MessageId: id, Reason: reason})
	}
}

// Commit returns once a quorum has stored the batch's events and rejections. After an error, it is safe to retry. It returns a
// quota.ExceededError if the project is full.
func (s *Store) Commit(ctx context.Context, b *Batch) error {
	done, err := s.reserve(ctx, b)
	if err != nil {
		return err
	}
	defer done()

	if serve.CallerOf(ctx, s.node).Idempotent {
		err = s.appendOnce(ctx, b)
	} else {
		err = s.appendBatched(ctx, b)
	}
	if err != nil {
		return err
	}

	// All rejections of a project are stored in its first partition.
	const perCommand = machine.MaxRejections / 2
	for part := range slices.Chunk(b.rejections, perCommand) {
		command := &state.Reject{Partition: b.project.Partitions[0], Rejections: part}
		if _, err := DoOnce[state.Empty](ctx, s, "rejections", machine.OpReject, command); err != nil {
			return err
		}
	}
	return nil
}

// appendBatched appends the chunks of b in pages that they share with other requests.
func (s *Store) appendBatched(ctx context.Context, b *Batch) error {
	var items []pages.Item[*chunk]
	for i, list := range b.chunks {
		for _, c := range list {
			items = append(items, pages.Item[*chunk]{Partition: string(b.project.Partitions[i]), Size: c.size, Value: c})
		}
	}
	return s.batcher.Append(ctx, items)
}

// appendOnce appends each chunk of b as a step of the request, because a shared page cannot be deduplicated.
func (s *Store) appendOnce(ctx context.Context, b *Batch) error {
	return EachPartition(ctx, b.project, func(ctx context.Context, i int, partition []byte) error {
		for _, c := range b.chunks[i] {
			step := fmt.Sprint("events ", c.first, c.last)
			if _, err := DoOnce[state.Empty](ctx, s, step, machine.OpAppend, s.pageOf(partition, c)); err != nil {
				return err
			}
		}
		return nil
	})
}

// pageOf combines the chunks for one partition into a single page, and returns the command that appends it.
func (s *Store) pageOf(partition []byte, chunks ...*chunk) *state.Append {
	req := &state.Append{Partition: partition}
	size := 0
	for _, c := range chunks {
		size += len(c.raw)
	}

	raw := make([]byte, 0, size)
	for _, c := range chunks {
		raw, req.Links = append(raw, c.raw...), append(req.Links, c.links...)
		req.Latest = max(req.Latest, c.latest)
	}

	req.Page, req.Weight = s.codec.EncodePage(raw), uint32(event.FlushCost(len(raw)))
	return req
}
