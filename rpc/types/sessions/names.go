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

// The name of a session in grants is its user. Tokens and ids have only a hash of the user, so the node reads the name
// from the session's profile. For a tenant, the sessions of other users do not exist.

var errNoSession error = fsm.Errorf(fsm.NotFound, "there is no such session, or it has ended")

// searchNames requires the whole area for a search without a user, whose page tokens and totals are about all sessions.
func searchNames(q *pb.SearchSessionsRequest) []string { return tenant.Given(q.UserId) }

// owns reports whether p has a role for the user of a session.
func (s *service) owns(p *access.Principal, role access.Role, i *sessions.Info) (bool, error) {
	own := tenant.Of(p, role, access.Sessions)
	if own.All() {
		return true, nil
	}

	var profile pb.SessionProfile
	err := s.openAs(i.Profile, i.Session.User, profilePart, &profile)
	return err == nil && own.Has(profile.UserId), err
}

// writable returns k if the caller may change that session, whose user never changes. Otherwise it returns a key in the
// same shard that no session has. A command with that key has no effect, but gets the result of an earlier attempt.
// repeated means that there may have been one.
func (s *service) writable(ctx context.Context, k sessions.Key, repeated bool) (sessions.Key, error) {
	if tenant.From(ctx, access.Write, access.Sessions).All() {
		return k, nil
	}

	own := false
	i, err := s.attributesOf(ctx, k)
	if err == nil {
		own, err = s.owns(access.From(ctx), access.Write, &i)
	}
	if err != nil && repeated {
		err = fmt.Errorf("%w: read the session: %w", fsm.ErrOutcomeUnknown, err)
	}
	if !own {
		k = absent(k)
	}

	return k, err
}

// changing returns the step that plan makes for a command on a session. The command of a tenant leaves its frame, and is
// planned after writable. A retry goes the way of its first attempt, which may have had other grants.
func (s *service) changing(q proto.Message, w serve.Who, k sessions.Key, plan func(sessions.Key) serve.Step) serve.Step {
	var step serve.Step
	if tenant.Of(w.Principal, access.Write, access.Sessions).All() {
		step = plan(k)
	}

	finish := step.Finish
	complete := step.Complete
	step.Complete = func(ctx context.Context, d serve.Done) (proto.Message, error) {
		switch {
		case !d.Executed():
		case complete != nil:
			return complete(ctx, d)
		case finish != nil:
			return finish(d)
		default:
			return nil, fmt.Errorf("%w: an earlier attempt was executed with other grants", fsm.ErrOutcomeUnknown)
		}

		k, err := s.writable(ctx, k, w.Frame != nil || w.Key != "")
		if err != nil {
			return nil, err
		}
		if w.Frame != nil {
			ctx = serve.WithWho(ctx, w)
		}
		return serve.Run(ctx, s.node, q, plan(k), sessions.TypeID)
	}

	return step
}
