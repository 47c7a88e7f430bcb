// Package flagd serves the gRPC protocols of flagd from the node's copy of the flags: flagd.evaluation.v2 for providers
// that evaluate remotely, and flagd.sync.v1 for providers that evaluate in-process. A provider is an OpenFeature client plugin.
//
// The generated messages come from the same module that flagd's Go provider uses. Protobuf names are global, so if Holdfast
// generated its own copy, a binary that linked both copies would panic at startup.
package flagd

import (
	"context"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/types/flags/store"
)

// Names of the gRPC services.
const (
	EvaluationService protoreflect.FullName = "flagd.evaluation.v2.Service"
	SyncService       protoreflect.FullName = "flagd.sync.v1.FlagSyncService"
)

// These errors have the code UNAVAILABLE, which makes providers retry. The Node.js provider does not reconnect if a stream
// ends without an error.
var (
	errNoCopy   = serve.Errorf(serve.Unavailable, "the node has no copy of the flags yet")
	errStopping = serve.Errorf(serve.Unavailable, "the node is stopping")
)

type service struct {
	countUsage func(id store.ID, key, variant string)
	sets       *store.Store
	closing    <-chan struct{}
	journal    journal
	documents  documentCache
}

// Ops returns the operations of both services. They call count for each evaluation of an existing flag, for usage statistics.
func Ops(env serve.Env, sets *store.Store, count func(id store.ID, key, variant string)) []serve.Op {
	s := &service{countUsage: count, sets: sets, closing: env.Closing, journal: journal{sets: sets}, documents: documentCache{log: env.Log}}
	return []serve.Op{
		serve.Handled("ResolveBoolean", 0, serve.Read, serve.Traffic, s.resolveBoolean).Filtered().ReadOnly(),
		serve.Handled("ResolveString", 0, serve.Read, serve.Traffic, s.resolveString).Filtered().ReadOnly(),
		serve.Handled("ResolveInt", 0, serve.Read, serve.Traffic, s.resolveInt).Filtered().ReadOnly(),
		serve.Handled("ResolveFloat", 0, serve.Read, serve.Traffic, s.resolveFloat).Filtered().ReadOnly(),
		serve.Handled("ResolveObject", 0, serve.Read, serve.Traffic, s.resolveObject).Filtered().ReadOnly(),
		serve.Stream("EventStream", serve.Read, serve.Traffic, s.eventStream).Filtered().ReadOnly(),
		serve.Stream("SyncFlags", serve.Read, serve.Traffic, s.syncFlags).Filtered().ReadOnly(),
		serve.Handled("FetchAllFlags", 0, serve.Read, serve.Traffic, s.fetchAllFlags).Filtered().ReadOnly(),
		serve.Handled("GetMetadata", 0, serve.Read, serve.Traffic, getMetadata).Filtered().ReadOnly(),
	}
}

// selectorOf returns the selector in the headers of a call, or "".
func selectorOf(ctx context.Context) string {
	if values := metadata.ValueFromIncomingContext(ctx, store.SelectorHeader); len(values) > 0 {
		return values[0]
	}
	return ""
}

// selectSet returns the ID of the flag set identified by selector. It fails if the selector is invalid, the client may not read the
// set, or the node has no copy of the flags yet.
func (s *service) selectSet(ctx context.Context, selector string) (store.ID, error) {
	id, err := store.ParseSelector(store.SelectorOrDefault(ctx, selector))
	if err == nil {
		err = serve.Allow(ctx, id.String())
	}
	if err == nil && !s.sets.Ready() {
		err = errNoCopy
	}
	return id, err
}
