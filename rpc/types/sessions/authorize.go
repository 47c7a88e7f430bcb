package sessions

import (
	"context"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/tenant"
	"github.com/holdfastdb/holdfast/rpc/serve"
)

// Grants match sessions by user id. Tokens and session ids contain only a hash of the user id, so the node reads the user id from the
// session's profile. To a tenant, other users' sessions appear not to exist.

var errNoSession error = fsm.Errorf(fsm.NotFound, "there is no such session, or it has ended")

// searchNames returns the names to authorize for a search. A search without a user id needs a grant for all users, because
// its page tokens and totals cover all sessions.
func searchNames(req *pb.SearchSessionsRequest) []string { return tenant.NonEmpty(req.UserId) }

// owns reports whether principal p has the given role for the session's user.
func (s *service) owns(p *access.Principal, role access.Role, info *sessions.Info) (bool, error) {
	allowed := tenant.Of(p, role, access.Sessions)
	if allowed.All() {
		return true, nil
	}

	var profile pb.SessionProfile
	err := s.decryptInto(info.Profile, info.Session.User, profilePart, &profile)
	return err == nil && allowed.Has(profile.UserId), err
}

// authorizeWrite returns k if the client may modify that session. Otherwise it returns a nonexistent key in the same shard: a command
// on that key is a no-op, but still returns the recorded result of an earlier attempt. mayBeRetry means that there may have been such
// an attempt. The authorization cannot go stale, because a session's user never changes.
func (s *service) authorizeWrite(ctx context.Context, k sessions.Key, mayBeRetry bool) (sessions.Key, error) {
	if tenant.From(ctx, access.Write, access.Sessions).All() {
		return k, nil
	}

	allowed := false
	info, err := s.attributesOf(ctx, k)
	if err == nil {
		allowed, err = s.owns(access.From(ctx), access.Write, info)
	}
	if err != nil && mayBeRetry {
		err = fmt.Errorf("%w: read the session: %w", fsm.ErrOutcomeUnknown, err)
	}
	if !allowed {
		k = nonexistentKey(k)
	}

	return k, err
}

// planWrite authorizes and plans a command on one session. For a tenant, the command runs outside its frame and is planned only
// after authorizeWrite has checked ownership. A retry follows the same path as its first attempt, which may have had different grants.
func (s *service) planWrite(who serve.RequestIdentity, k sessions.Key, plan func(sessions.Key) serve.Step) serve.Step {
	var step serve.Step
	if tenant.Of(who.Principal, access.Write, access.Sessions).All() {
		step = plan(k)
	}

	finish := step.FastPath
	complete := step.SlowPath
	step.SlowPath = func(ctx context.Context, d serve.StepResult) (proto.Message, error) {
		switch {
		case !d.Executed():
		case complete != nil:
			return complete(ctx, d)
		case finish != nil:
			return finish(d)
		default:
			return nil, fmt.Errorf("%w: an earlier attempt was executed with other grants", fsm.ErrOutcomeUnknown)
		}

		k, err := s.authorizeWrite(ctx, k, who.Frame != nil || who.Key != "")
		if err != nil {
			return nil, err
		}
		return serve.Run(serve.WithIdentity(ctx, who), s.node, plan(k), sessions.TypeID)
	}

	return step
}
