package counters

import (
	"context"
	"slices"
	"sync"

	pb "github.com/holdfastdb/holdfast/api/pb/counters"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/internal/protocol/routing"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
)

// This file has the operations on many counters. They send the state machine one call for each key, so that the node can forward each
// call after a split.

const (
	maxBatch      = 1000   // keys in a BatchGet, and in a page that DeletePrefix reads
	maxDeleted    = 10_000 // counters that one DeletePrefix visits, so that it ends well within a client's timeout
	callsPerFrame = 256    // this many keys of the maximum length fit into fsm.MaxBatchBytes
)

// validKeys returns the keys that BatchGet reads.
func validKeys(req *pb.BatchGetRequest) []string {
	return slices.DeleteFunc(slices.Clone(req.Keys), func(key string) bool { return check.Name("key", key, maxKey) != nil })
}

func (s service) batchGet(ctx context.Context, req *pb.BatchGetRequest) (*pb.BatchGetResponse, error) {
	if len(req.Keys) > maxBatch {
		return nil, serve.Invalidf("keys has %d entries, the maximum is %d", len(req.Keys), maxBatch)
	}
	if _, err := check.Batch(ctx, "keys", req.Keys, nil, func(key string) error { return check.Name("key", key, maxKey) }); err != nil {
		return nil, err
	}

	keys := validKeys(req)
	results, err := s.callEach(ctx, keys, func(key string) fsm.Call { return calls.New(pb.TypeID, pb.OpGet, &pb.GetRequest{Key: key}) })
	if err != nil {
		return nil, err
	}

	resp := &pb.BatchGetResponse{}
	for _, key := range req.Keys {
		result := results[key] // for an invalid key, the zero value decodes as an empty counter
		counter, err := calls.Decode[pb.Counter](result.Body, result.Err())
		if err != nil {
			return nil, err
		}
		resp.Counters = append(resp.Counters, counter)
	}
	return resp, nil
}

// prefixPattern returns the grant pattern that DeletePrefix needs.
func prefixPattern(req *pb.DeletePrefixRequest) string { return req.Prefix + "*" }

func (s service) deletePrefix(ctx context.Context, req *pb.DeletePrefixRequest) (*pb.DeletePrefixResponse, error) {
	if req.Prefix == "" { // an unset variable must not delete all counters
		return nil, serve.Invalidf("prefix is required, or the key of one counter in the path")
	}

	query := fsm.Call{Type: pb.TypeID, Op: pb.OpList}
	writable := tenant.From(ctx, serve.Write, Area)
	resp := &pb.DeletePrefixResponse{NextPageToken: req.PageToken}
	for range maxDeleted / maxBatch {
		var keys []string
		page := &pb.ListRequest{Prefix: req.Prefix, PageSize: maxBatch, PageToken: resp.NextPageToken}
		next, err := serve.List(ctx, s.node, query, page, writable.Patterns(), func(key string, _ *pb.StoredCounter) { keys = append(keys, key) })
		if err != nil {
			return nil, err
		}

		deleted, err := s.deleteEach(ctx, keys)
		if err != nil {
			return nil, err
		}

		resp.Deleted += deleted
		resp.NextPageToken = next
		if next == "" {
			break
		}
	}
	return resp, nil
}

// deleteEach deletes counters, and returns how many of them existed.
func (s service) deleteEach(ctx context.Context, keys []string) (deleted uint32, _ error) {
	results, err := s.callEach(ctx, keys, func(key string) fsm.Call { return calls.New(pb.TypeID, pb.OpDelete, &pb.DeleteRequest{Key: key}) })
	if err != nil {
		return 0, err
	}

	for _, result := range results {
		resp, err := calls.Decode[pb.DeleteResponse](result.Body, result.Err())
		if err != nil {
			return 0, err
		}
		if resp.Deleted {
			deleted++
		}
	}
	return deleted, nil
}

// callEach executes a query or an idempotent command for each key, on all shards concurrently, and returns the results by key.
func (s service) callEach(ctx context.Context, keys []string, callFor func(key string) fsm.Call) (map[string]fsm.Result, error) {
	var mu sync.Mutex
	byKey := make(map[string]fsm.Result, len(keys))
	err := serve.BySlot(ctx, s.node, keys, routing.Slot, func(ctx context.Context, shard uint32, owned []string) error {
		for part := range slices.Chunk(owned, callsPerFrame) {
			var frame []fsm.Call
			for _, key := range part {
				frame = append(frame, callFor(key))
			}

			results, err := s.execute(ctx, shard, frame)
			if err != nil {
				return err
			}

			mu.Lock()
			for i, key := range part {
				byKey[key] = results[i]
			}
			mu.Unlock()
		}
		return nil
	})
	return byKey, err
}

// execute sends a shard calls that are either all queries or all commands.
func (s service) execute(ctx context.Context, shard uint32, frame []fsm.Call) ([]fsm.Result, error) {
	if frame[0].Op >= serve.FirstQuery {
		results, _, err := s.node.Query(ctx, shard, frame)
		return results, err
	}

	out, err := s.node.Do(ctx, shard, frame)
	if err != nil {
		return nil, err
	}
	return out.Results, out.Err()
}
