package flagd

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"log/slog"
	"sync"
	"sync/atomic"

	syncpb "buf.build/gen/go/open-feature/flagd/protocolbuffers/go/flagd/sync/v1"
	"github.com/zeebo/xxh3"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

// syncSelector returns the selector of a call. Older providers send it in the request instead of a header.
func syncSelector(ctx context.Context, req interface{ GetSelector() string }) string {
	return cmp.Or(selectorOf(ctx), req.GetSelector())
}

// syncFlags sends the whole flag set immediately and after each change. A slow client skips revisions.
func (s *service) syncFlags(st grpc.BidiStreamingServer[syncpb.SyncFlagsRequest, syncpb.SyncFlagsResponse]) error {
	req, err := st.Recv()
	if err != nil {
		return err
	}

	id, err := s.selectSet(st.Context(), syncSelector(st.Context(), req))
	if err != nil {
		return err
	}

	markSent, untrack := s.sets.Track(st.Context(), id, "flagd")
	defer untrack()

	var sentHash xxh3.Uint128 // a hash of the last document, so that the stream does not retain its text
	for {
		set, changed := s.sets.Set(id)
		if text := s.documents.get(id, set); xxh3.HashString128(text) != sentHash {
			if err := st.Send(&syncpb.SyncFlagsResponse{FlagConfiguration: text, SyncContext: &structpb.Struct{}}); err != nil {
				return err
			}
			sentHash = xxh3.HashString128(text)
		}

		markSent(set.Revision())
		select {
		case <-changed:
		case <-s.closing:
			return errStopping
		case <-st.Context().Done():
			return st.Context().Err()
		}
	}
}

func (s *service) fetchAllFlags(ctx context.Context, req *syncpb.FetchAllFlagsRequest) (*syncpb.FetchAllFlagsResponse, error) {
	id, err := s.selectSet(ctx, syncSelector(ctx, req))
	if err != nil {
		return nil, err
	}
	set, _ := s.sets.Set(id)
	return &syncpb.FetchAllFlagsResponse{FlagConfiguration: s.documents.get(id, set)}, nil
}

// getMetadata returns the attributes that providers add to all evaluation contexts. There are none.
//
//nolint:staticcheck // deprecated, but older providers call it
func getMetadata(context.Context, *syncpb.GetMetadataRequest) (*syncpb.GetMetadataResponse, error) {
	return &syncpb.GetMetadataResponse{Metadata: &structpb.Struct{}}, nil
}

// documentCache holds the newest flagd document of each requested set, so that all streams of a set share one copy.
type documentCache struct {
	log       *slog.Logger
	newest    sync.Map     // maps store.ID to *document
	bytes     atomic.Int64 // approximate total size of the cached documents
	rendering sync.Mutex   // serializes the rendering of sets with segments, to bound memory
}

// maxCacheBytes is the total size at which the cache is cleared.
const maxCacheBytes = 32 << 20

type document struct {
	mu       sync.Mutex
	revision uint32
	text     string
}

// get returns the flagd document for set, or a cached document for a later revision of it.
func (d *documentCache) get(id store.ID, set *eval.Set) string {
	if set.Revision() == 0 { // not cached, so that requests for nonexistent sets cannot fill the cache
		return d.render(set)
	}

	value, _ := d.newest.LoadOrStore(id, new(document))
	doc := value.(*document)

	doc.mu.Lock()
	defer doc.mu.Unlock()

	if doc.revision < set.Revision() {
		before := len(doc.text)
		doc.revision = set.Revision()
		doc.text = d.render(set)
		if d.bytes.Add(int64(len(doc.text)-before)) > maxCacheBytes {
			d.newest.Clear()
			d.bytes.Store(0)
		}
	}
	return doc.text
}

// render returns a set in flagd's format. Flags that flagd cannot evaluate identically are omitted, and listed in the JSON field
// $leftOut, which providers ignore. The list is not in the metadata, because providers copy the metadata into every result.
func (d *documentCache) render(set *eval.Set) string {
	if set.Len(eval.Segment) > 0 { // segments are inlined, so the document can be far larger than the set
		d.rendering.Lock()
		defer d.rendering.Unlock()
	}

	text, leftOut := set.Flagd()
	if len(leftOut) == 0 {
		return string(text)
	}

	d.log.Warn("flags are left out for flagd's providers; see $leftOut in the synced document", "flags", len(leftOut), "revision", set.Revision())
	names, _ := json.Marshal(leftOut) // cannot fail for strings
	_, members, _ := bytes.Cut(text, []byte("{"))
	return `{"$leftOut":` + string(names) + "," + string(members)
}
