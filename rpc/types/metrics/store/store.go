// Package store reads and writes the stored form of metrics: state machine rows, pages (newly written samples) and segments (compacted
// samples).
package store

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"github.com/klauspost/compress/zstd"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
	"github.com/holdfastdb/holdfast/fsm"
	blobsfsm "github.com/holdfastdb/holdfast/fsm/blobs"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/pages"
	machine "github.com/holdfastdb/holdfast/fsm/types/metrics"
	state "github.com/holdfastdb/holdfast/fsm/types/metrics/metricstate"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/budget"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/database"
	"github.com/holdfastdb/holdfast/rpc/types/metrics/sample"
)

// Store gives access to the stored metrics of all shards, and caches segments and series lists. It is safe for concurrent use.
type Store struct {
	// Blobs holds the bytes of the segments.
	Blobs *blobs.Store

	node    serve.Node
	encoder *zstd.Encoder
	decoder *zstd.Decoder
	cache   *budget.Cache[string, any]
	// maxCachedListBytes is the size of the largest series list that is cached.
	maxCachedListBytes int
}

// MemoryOf returns the value of --memory in bytes.
func MemoryOf(env serve.Env) int {
	const inTests = 1 << 30
	return cmp.Or(env.Memory, inTests)
}

// Open returns a store.
func Open(env serve.Env) (_ *Store, err error) {
	const concurrency, window = 2, 256 << 10 // each concurrent encoder or decoder allocates its own tables
	s := &Store{node: env.Node, cache: budget.NewCache[string, any](MemoryOf(env) / 16), maxCachedListBytes: MemoryOf(env) / 32}
	s.encoder, err = zstd.NewWriter(nil, zstd.WithEncoderConcurrency(concurrency), zstd.WithWindowSize(window), zstd.WithEncoderCRC(false))
	if err != nil {
		return nil, err
	}

	if s.decoder, err = zstd.NewReader(nil, zstd.WithDecoderConcurrency(concurrency), zstd.WithDecoderMaxMemory(blobsfsm.MaxSize)); err != nil {
		return nil, err
	}

	s.Blobs, err = blobs.Open(env, new(machine.Type()))
	return s, err
}

// Compress compresses a segment with zstd.
func (s *Store) Compress(raw []byte) []byte { return s.encoder.EncodeAll(raw, nil) }

// Decompress is the inverse of Compress.
func (s *Store) Decompress(stored []byte) ([]byte, error) {
	raw, err := s.decoder.DecodeAll(stored, nil)
	if err != nil {
		return nil, sample.ErrCorrupt
	}
	return raw, nil
}

// Call encodes a request to the metrics state machine.
func Call(op uint8, req proto.Message) fsm.Call { return calls.New(pb.TypeID, op, req) }

// request is a state machine request that addresses a single partition.
type request interface {
	proto.Message
	GetPartition() []byte
}

// Do executes a query or an idempotent command on the shard that owns the request's partition, within serve.RequestTimeout.
func Do[R any, P message.Pointer[R]](ctx context.Context, s *Store, op uint8, req request) (P, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	return calls.DoAtSlot[R, P](ctx, s.node, pages.SlotOf(req.GetPartition()), Call(op, req))
}

// Meter charges bytes of memory to an operation, and returns an error if the operation then exceeds its memory limit. A negative value
// refunds memory. It is safe for concurrent use.
type Meter func(bytes int) error

// Unmetered is a Meter without a limit, for work whose memory use is bounded by other means.
func Unmetered(int) error { return nil }

// MetricNames returns the metrics of a database, ordered by name.
func (s *Store) MetricNames(ctx context.Context, d database.Database, meter Meter) (all []*state.Named, _ error) {
	if d.ID == nil {
		return nil, nil
	}

	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()

	query := func(after []byte) fsm.Call {
		return Call(machine.OpNames, &state.ListNames{Database: d.ID, After: after})
	}

	err := serve.EachPage(ctx, s.node, nil, query, func(_ uint32, resp []byte) ([]byte, bool, error) {
		const copies = 4
		page, err := calls.Decode[state.Names](resp, meter(copies*len(resp)))
		all = append(all, page.GetMetrics()...)
		return page.GetNext(), len(page.GetNext()) > 0, err
	})

	// Hide metrics that were deleted and have not received samples or metadata again. Their rows are only awaiting garbage collection.
	all = slices.DeleteFunc(all, func(n *state.Named) bool { return n.LastHour == 0 && n.Entry.GetMetadata().SizeVT() == 0 })
	slices.SortFunc(all, func(a, b *state.Named) int { return strings.Compare(a.Entry.GetName(), b.Entry.GetName()) })
	return all, err
}

// UsedBytes returns the bytes that count against a database's quota. It requires feature level fsm.IsolationLevel.
func (s *Store) UsedBytes(ctx context.Context, d database.Database) (int64, error) {
	query := func(after []byte) fsm.Call {
		return Call(machine.OpNames, &state.ListNames{Database: d.ID, After: after, WithBytes: true})
	}

	var used int64
	err := serve.EachPage(ctx, s.node, nil, query, func(_ uint32, resp []byte) ([]byte, bool, error) {
		page, err := calls.Decode[state.Names](resp, nil)
		for _, named := range page.GetMetrics() {
			used += named.Bytes
		}
		return page.GetNext(), len(page.GetNext()) > 0, err
	})
	return used, err
}

// Metric reads the row of a metric. The result's Metric field is nil if the metric does not exist.
func (s *Store) Metric(ctx context.Context, partition []byte) (*state.Listed, error) {
	return Do[state.Listed](ctx, s, machine.OpMetric, &state.Ref{Partition: partition})
}

// Segments returns a consistent snapshot of a metric's row and the requested segments. The segments and the open pages stay
// readable for five minutes.
func (s *Store) Segments(ctx context.Context, req *state.List) (*state.Listed, error) {
	req = proto.CloneOf(req)
	var all *state.Listed
	for {
		page, err := Do[state.Listed](ctx, s, machine.OpSegments, req)
		switch {
		case err != nil:
			return nil, err
		case all == nil:
			all = page
		case page.Metric.GetVersion() != all.Metric.Version || page.Metric.GetEpoch() != all.Metric.Epoch: // the metric changed: start over
			all = nil
			req.After = nil
			continue
		default:
			all.Segments = append(all.Segments, page.Segments...)
		}

		if req.After = page.Next; len(req.After) == 0 {
			return all, nil
		}
	}
}

// Stage compresses a segment and stores it as a blob in the cluster. It returns the row that describes the segment. The blob expires
// unless that row is committed with an OpChange command.
func (s *Store) Stage(ctx context.Context, partition []byte, segment *sample.Segment) (*state.Segment, error) {
	stored := s.Compress(segment.Data)
	blob, err := s.Blobs.PutInCluster(ctx, pages.SlotOf(partition), stored)
	if err != nil {
		return nil, err
	}

	return &state.Segment{
		Blob: blob, Bytes: uint32(len(stored)), RawBytes: uint32(len(segment.Data)),
		MinTime: segment.MinTime, MaxTime: segment.MaxTime, MinId: segment.MinID, MaxId: segment.MaxID,
	}, nil
}

// ReadSegmentBytes returns the compressed bytes of a segment.
func (s *Store) ReadSegmentBytes(ctx context.Context, segment *state.Segment) ([]byte, error) {
	stored := make([]byte, segment.Bytes)
	_, err := s.Blobs.Open(ctx, segment.Blob, int64(segment.Bytes)).ReadAt(stored, 0)
	return stored, err
}

// IsCounter reports whether a metric is a counter, judging by its metadata or else by the conventional name suffixes.
func IsCounter(e *state.Entry) bool {
	switch e.GetMetadata().GetType() {
	case "counter":
		return true
	case "gauge":
		return false
	}
	return slices.ContainsFunc([]string{"_total", "_count", "_sum", "_bucket"}, func(suffix string) bool { return strings.HasSuffix(e.GetName(), suffix) })
}

// Now returns the node's wall clock; see serve.Now.
func (s *Store) Now() time.Time { return serve.Now(s.node) }
