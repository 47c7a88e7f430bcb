package sessions

import (
	"context"
	"fmt"
	"maps"
	"time"

	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// A session's attributes are encrypted as one blob, so the shard cannot update a single attribute. Instead, the node does a
// read-modify-write with a compare-and-swap on the version.

// maxIdempotentAttempts is the maximum number of attempts for a request with an idempotency key, because the shard keeps idempotency
// records for only that many commands per request.
const maxIdempotentAttempts = fsm.MaxWindow

// SetAttributes updates a session's attributes. If the request has no version, it retries on conflict. This node serializes its
// own updates to a session, so conflicts can only come from other nodes.
func (s *service) SetAttributes(ctx context.Context, req *pb.SetAttributesRequest) (*pb.SetAttributesResponse, error) {
	id, err := sessiontoken.ParseID(req.SessionId)
	if err != nil {
		return nil, errSessionID
	}
	if len(req.Set.GetFields())+len(req.Remove) == 0 {
		return nil, serve.Invalidf("nothing to set and nothing to remove")
	}
	if err := checkStruct("attributes", req.Set); err != nil {
		return nil, err
	}

	caller := serve.CallerOf(ctx, s.node)
	k, err := s.authorizeWrite(ctx, keyOf(id), caller.Idempotent)
	if err != nil {
		return nil, err
	}

	unlock, err := s.attributeLocks.lock(ctx, k)
	if err != nil {
		return nil, err
	}
	defer unlock()

	backoff := sleep.Backoff{Min: 2 * time.Millisecond, Max: 200 * time.Millisecond, Jitter: 1}
	for attempt := uint64(1); ; attempt++ {
		resp, err := s.tryAttributes(ctx, k, req, caller, serve.CallID{Number: attempt})
		if serve.CodeOf(err) != fsm.Conflict || req.Version != nil {
			return resp, err
		}
		if caller.Idempotent && attempt == maxIdempotentAttempts {
			return nil, fsm.Errorf(fsm.Conflict, "the attributes were changed %d times by other requests: send this as a new request", attempt)
		}
		if err := backoff.Sleep(ctx); err != nil {
			return nil, err
		}
	}
}

// tryAttributes makes one read-modify-write attempt. It proposes the command even if the session has ended, because the request
// may be a retry, for which the shard returns the original result.
func (s *service) tryAttributes(ctx context.Context, k sessions.Key, req *pb.SetAttributesRequest, caller serve.Caller, attempt serve.CallID) (*pb.SetAttributesResponse, error) {
	group, err := serve.ShardAt(s.node, k.User.Slot())
	if err != nil {
		return nil, err
	}

	info, err := s.attributesOf(ctx, k)
	if err != nil {
		if caller.Idempotent {
			err = fmt.Errorf("%w: read the attributes: %w", fsm.ErrOutcomeUnknown, err)
		}
		return nil, err
	}

	if req.Version != nil && uint64(*req.Version) > info.Version && info.Verdict == sessions.Valid {
		return nil, fsm.Errorf(fsm.Conflict, "the attributes are at version %d, not %d", info.Version, *req.Version)
	}

	change := sessions.SetAttributesRequest{Session: k, Version: info.Version}
	if req.Version != nil {
		change.Version = uint64(*req.Version)
	}

	before := &structpb.Struct{}
	if err := s.decryptInto(info.Attributes, k.User, attributesPart, before); err != nil {
		return nil, err
	}

	after := &structpb.Struct{Fields: make(map[string]*structpb.Value)}
	maps.Copy(after.Fields, before.Fields)
	maps.Copy(after.Fields, req.Set.GetFields())
	for _, name := range req.Remove {
		delete(after.Fields, name)
	}

	if err := checkAttributes(after); err != nil {
		return nil, err
	}
	if change.Ciphertext, err = s.encrypt(after, k.User, attributesPart); err != nil {
		return nil, err
	}

	out, err := caller.Propose(ctx, group, attempt, call(sessions.OpSetAttributes, &change))
	if err != nil {
		return nil, err
	}

	v, err := decode[sessions.Version](serve.SingleResult(out))
	if err != nil {
		return nil, err
	}

	resp := &pb.SetAttributesResponse{Version: uint32(v.V), Attributes: after}
	// For a replayed result, the attributes that were just read already include the update.
	if out.Replayed {
		if resp.Attributes = before; info.Version != v.V {
			resp.Attributes = nil // unknown: they have changed since, or the session has ended
		}
	}
	return resp, nil
}

// attributesOf reads a session with its attributes. If the session does not exist, the result has the verdict Ended.
func (s *service) attributesOf(ctx context.Context, k sessions.Key) (*sessions.Info, error) {
	info, err := decode[sessions.Info](s.do(ctx, k.User.Slot(), call(sessions.OpGet, &sessions.GetRequest{Session: k})))
	if serve.CodeOf(err) == fsm.NotFound {
		return &sessions.Info{Verdict: sessions.Ended}, nil
	}
	return info, err
}
