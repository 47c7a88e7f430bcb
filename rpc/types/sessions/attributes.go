package sessions

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"time"

	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/internal/sleep"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// All attributes of a session are encrypted together, so a shard cannot change a single one. Instead, the node reads
// them, changes them, and writes them back if their version is still the same.

const (
	// namedTries is the maximum number of tries for a request that can be repeated, because the shard remembers no more
	// steps of it.
	namedTries = fsm.MaxWindow
	// attributePause is the maximum pause after the first conflict with another node. It doubles with each conflict, up
	// to maxAttributePause.
	attributePause    = 2 * time.Millisecond
	maxAttributePause = 200 * time.Millisecond
)

// SetAttributes changes the attributes. Without a version, it tries again after a conflict. Changes of a session through
// this node wait for each other, so conflicts only come from other nodes.
func (s *service) SetAttributes(ctx context.Context, q *pb.SetAttributesRequest) (*pb.SetAttributesResponse, error) {
	id, err := sessiontoken.ParseID(q.SessionId)
	if err != nil {
		return nil, errSessionID
	}
	if len(q.Set.GetFields())+len(q.Remove) == 0 {
		return nil, serve.Invalidf("nothing to set and nothing to remove")
	}
	if err := checkStruct("attributes", q.Set); err != nil {
		return nil, err
	}

	c, err := serve.CallerOf(ctx, s.node, q) // not before the checks: a request that is refused does not use up its idempotency key
	if err != nil {
		return nil, err
	}

	k, err := s.writable(ctx, keyOf(id), c.Named)
	if err != nil {
		return nil, err
	}

	done, err := s.changes.wait(ctx, k)
	if err != nil {
		return nil, err
	}
	defer done()

	pause := attributePause
	for try := uint64(1); ; try++ {
		m, err := s.tryAttributes(ctx, k, q, c, serve.CallID{Number: try})
		if serve.CodeOf(err) != fsm.Conflict || q.Version != nil {
			return m, err
		}
		if c.Named && try == namedTries {
			return nil, fsm.Errorf(fsm.Conflict, "the attributes were changed %d times by other requests: send this as a new request", try)
		}
		if err := sleep.For(ctx, rand.N(pause)); err != nil {
			return nil, err
		}
		pause = min(2*pause, maxAttributePause)
	}
}

// tryAttributes changes the current version of the attributes. It proposes the command even if the session has ended,
// because the request may be a retry. If it was executed before, the shard returns the first result.
func (s *service) tryAttributes(ctx context.Context, k sessions.Key, q *pb.SetAttributesRequest, c serve.Caller, try serve.CallID) (*pb.SetAttributesResponse, error) {
	group, err := serve.ShardAt(s.node, k.User.Slot())
	if err != nil {
		return nil, err
	}

	i, err := s.attributesOf(ctx, k)
	if err != nil {
		if c.Named {
			err = fmt.Errorf("%w: read the attributes: %w", fsm.ErrOutcomeUnknown, err)
		}
		return nil, err
	}

	if q.Version != nil && uint64(*q.Version) > i.Version && i.Verdict == sessions.Valid {
		return nil, fsm.Errorf(fsm.Conflict, "the attributes are at version %d, not %d", i.Version, *q.Version)
	}

	change := sessions.SetAttributesRequest{Session: k, Version: i.Version}
	if q.Version != nil {
		change.Version = uint64(*q.Version)
	}

	before := &structpb.Struct{}
	after := &structpb.Struct{}
	if err := s.openAs(i.Attributes, k.User, attributesPart, before); err != nil {
		return nil, err
	}

	after.Fields = maps.Clone(before.Fields)
	if after.Fields == nil {
		after.Fields = make(map[string]*structpb.Value)
	}

	maps.Copy(after.Fields, q.Set.GetFields())
	for _, name := range q.Remove {
		delete(after.Fields, name)
	}

	if err := checkAttributes(after); err != nil {
		return nil, err
	}
	if change.Sealed, err = s.seal(after, k.User, attributesPart); err != nil {
		return nil, err
	}

	out, err := c.Propose(ctx, group, try, call(sessions.OpSetAttributes, &change))
	if err != nil {
		return nil, err
	}

	body, err := serve.Only(out)
	if err != nil {
		return nil, err
	}

	var v sessions.Version
	if err := v.Decode(body); err != nil {
		return nil, err
	}

	m := &pb.SetAttributesResponse{Version: uint32(v.V), Attributes: after}
	if out.Replayed {
		if m.Attributes = before; i.Version != v.V {
			m.Attributes = nil // they were changed later, or the session has ended
		}
	}
	return m, nil
}

// attributesOf reads a session with its attributes. If there is none, the result has the verdict Ended.
func (s *service) attributesOf(ctx context.Context, k sessions.Key) (i sessions.Info, err error) {
	group, err := serve.ShardAt(s.node, k.User.Slot())
	if err != nil {
		return i, err
	}

	results, _, err := s.node.Query(ctx, group, []fsm.Call{call(sessions.OpGet, &sessions.GetRequest{Session: k})})
	if err != nil {
		return i, err
	}

	r := results[0]
	if r.Code == fsm.NotFound {
		return sessions.Info{Verdict: sessions.Ended}, nil
	}
	return i, errors.Join(r.Err(), i.Decode(r.Body))
}
