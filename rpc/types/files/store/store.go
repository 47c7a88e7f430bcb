// Package store writes and reads the content of files. It splits a request body into parts, stores each part as a blob, and appends the
// blob to the file with a Raft command.
package store

import (
	"context"
	"fmt"
	"net/http"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/files"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/message"
	machine "github.com/holdfastdb/holdfast/fsm/types/files"
	state "github.com/holdfastdb/holdfast/fsm/types/files/filestate"
	"github.com/holdfastdb/holdfast/rpc/blobs"
	"github.com/holdfastdb/holdfast/rpc/container/quota"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/types/files/space"
)

// Store creates uploads and opens files for reading. It enforces size limits, quotas and memory limits. It is safe for concurrent use.
type Store struct {
	node      serve.Node
	blobs     *blobs.Store
	downloads *blobs.Downloads
	spaces    *space.Set
	quotas    quota.Tracker
	owners    keyedMutex // serializes the quota checks of each owner

	apiKeyBuffers, publicBuffers bufferLimits
	// writers maps a file id, as a string, to the *partWriter of the latest request on this node that is writing to the file.
	writers sync.Map

	// closeCtx is cancelled when the node closes, which ends the writes that are still running after their clients disconnected.
	closeCtx context.Context

	bytes   *prometheus.CounterVec
	uploads *prometheus.CounterVec
}

// New returns a store.
func New(env serve.Env, blobStore *blobs.Store, spaces *space.Set) *Store {
	closeCtx, cancel := context.WithCancel(context.Background())
	env.OnClose(cancel)

	s := &Store{node: env.Node, blobs: blobStore, spaces: spaces, closeCtx: closeCtx}
	s.apiKeyBuffers, s.publicBuffers = newBufferLimits(env.Memory)
	s.downloads = blobs.NewDownloads(blobStore, env.Memory)
	s.bytes = env.NewCounterVec("holdfast_files_bytes_total",
		"Bytes of files that this node has stored (in) and sent (out).", "direction")
	s.uploads = env.NewCounterVec("holdfast_files_uploads_total",
		"Uploads that this node has started, finished, rejected by a check, or rejected as too large or over the quota.", "event")
	return s
}

// Values of the metric label "event".
const eventStarted, eventFinished, eventRejected, eventTooLarge, eventOverQuota = "started", "finished", "refused", "too_large", "over_quota"

// RejectedError is the rejection of an upload or a download, with the HTTP status to respond with.
type RejectedError struct {
	Status int
	Reason string
}

func (r *RejectedError) Error() string { return r.Reason }

func rejectf(status int, format string, args ...any) error {
	return &RejectedError{Status: status, Reason: fmt.Sprintf(format, args...)}
}

// ErrOffsetMismatch means that another request has changed the upload. The client must fetch the current offset and resume there.
var ErrOffsetMismatch = &RejectedError{Status: http.StatusConflict, Reason: "another request has changed the upload: ask for its offset, and resume there"}

// Call encodes a request for an operation of the files state machine.
func Call(op uint8, req proto.Message) fsm.Call { return calls.New(pb.TypeID, op, req) }

// Do executes a query or an idempotent command, with the timeout serve.RequestTimeout.
func Do[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, op uint8, req proto.Message) (P, error) {
	if !serve.AllHaveLevel(n, machine.Level) {
		return nil, fsm.ErrTooNew
	}

	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	slot, _ := machine.SlotOf(req)
	return calls.DoAtSlot[R, P](ctx, n, slot, Call(op, req))
}

// Step returns the serve.Step for a planned operation. finish converts the result to the response.
func Step[R any, P message.Pointer[R]](op uint8, req proto.Message, finish func(P) proto.Message) serve.Step {
	slot, _ := machine.SlotOf(req)
	return calls.Step(slot, Call(op, req), finish)
}

// Find returns a file of any kind, or a NotFound error. It does not check the client's access rights.
func (s *Store) Find(ctx context.Context, id []byte) (*state.File, error) {
	row, err := Do[state.Appended](ctx, s.node, machine.OpRow, &state.Ref{File: id})
	if err != nil {
		return nil, err
	}
	if !row.Accepted {
		return nil, errGone
	}

	// The space's settings apply to the rest of an upload, so make sure that this node's cache includes the space.
	if err := s.spaces.Await(ctx, row.File.Space); err != nil {
		return nil, err
	}
	return row.File, nil
}

var errGone = serve.Errorf(serve.NotFound, "the file has expired or was deleted")
