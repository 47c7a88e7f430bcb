// Package sessions implements the session service on top of the state machine in fsm/types/sessions, whose package comment defines
// the terms. The service generates tokens, encrypts session data, applies session policies and detects suspicious use. Most
// operations have a plan function that turns a request into a serve.Step, so that SDK frames, gRPC and REST share one implementation.
package sessions

import (
	"context"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/internal/protocol/sessions/sessiontoken"
	"github.com/holdfastdb/holdfast/rpc/security/access"
	"github.com/holdfastdb/holdfast/rpc/security/fieldcrypt"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/sessions/notices"
)

// Type is the data type of sessions.
var Type = serve.Type{
	Area:  access.Sessions,
	Title: "sessions",
	State: sessions.Type(),
	Services: []protoreflect.FullName{
		"holdfast.v1.Sessions", "holdfast.sessions.v1.SuspiciousSessions", "holdfast.sessions.v1.SavedSessions", notices.ServiceName,
	},
	Settings: []serve.AnySettingKind{notices.Settings},
	Metrics:  []serve.MetricFamily{{Prefix: "holdfast_logout_"}},
	Open: func(env serve.Env) (*serve.Service, error) {
		s, err := open(env)
		if err != nil {
			return nil, err
		}
		return s.withNotices(env)
	},
}

// service implements holdfast.v1.Sessions.
type service struct {
	node           serve.Node
	cipher         *fieldcrypt.Cipher
	policies       *policies
	activity       *activityBatcher
	attributeLocks sessionLocks // serializes changes of attributes
	caches         caches
	eventLogs      eventLogs
	tag            atomic.Pointer[clusterTag]
	closing        <-chan struct{} // closed when streams must end
	streams        sync.WaitGroup  // goroutines that receive from Follow streams, or poll a leader for them
}

func open(env serve.Env) (*service, error) {
	policies, err := newPolicies(env)
	if err != nil {
		return nil, err
	}

	s := &service{node: env.Node, cipher: env.Cipher, policies: policies, closing: env.Closing}
	s.activity = newActivityBatcher(env, policies)
	env.OnClose(s.activity.close)
	env.OnClose(s.streams.Wait)
	env.OnClose(s.eventLogs.close)
	env.Node.HandleLeader(topicEvents, s.serveEvents)
	env.Register(newCollector(s.node))
	return s, nil
}

// ops returns the service's operations. The numbers are their frame opcodes, which differ from the opcodes in the Raft log.
// Only the hashes of tokens may be stored, so a retry of an operation that returns tokens issues new ones.
func (s *service) ops() []serve.Op {
	return append([]serve.Op{
		serve.On(serve.Planned("Create", 1, serve.Write, serve.Traffic, s.planCreate).WithoutStoredResponse(), (*pb.CreateSessionRequest).GetUserId),
		serve.Planned("Refresh", 2, serve.Write, serve.Traffic, s.planRefresh).Filtered().WithoutStoredResponse().
			WithRedactedFingerprint(s.keyedDigest),
		serve.Planned("Rotate", 3, serve.Write, serve.Traffic, s.planRotate).Filtered().WithoutStoredResponse().
			WithRedactedFingerprint(s.keyedDigest),
		serve.Planned("Logout", 4, serve.Write, serve.Traffic, s.planLogout).Filtered(),
		serve.Planned("Revoke", 5, serve.Write, serve.DataChange, s.planRevoke).Filtered(),
		serve.Handled("SetAttributes", 6, serve.Write, serve.Traffic, s.SetAttributes).Filtered(),
		serve.On(serve.Planned("RevokeUser", 7, serve.Write, serve.DataChange, planRevokeUser), (*pb.RevokeUserRequest).GetUserId),
		serve.On(serve.Planned("EraseUser", 8, serve.Write, serve.DataChange, planErase), (*pb.EraseUserRequest).GetUserId),
		serve.Planned("Save", 9, serve.Write, serve.Traffic, s.planSave),
		serve.Planned("Drop", 10, serve.Write, serve.Traffic, planDrop),
		serve.InFrames(serve.Handled("Validate", 0, serve.Read, serve.Traffic, s.Validate), 64, s.planValidate).Filtered(),
		serve.InFrames(serve.Handled("Get", 0, serve.Read, serve.DataRead, s.Get), 65, s.planGet).Filtered(),
		s.listOp("List", 66, sessions.OpList),
		s.listOp("History", 67, sessions.OpHistory),
		serve.Planned("FindSaved", 68, serve.Read, serve.Traffic, s.planFindSaved),
		serve.Planned("ScanSaved", 69, serve.Read, serve.DataRead, s.planScanSaved),

		serve.Planned("ClearFlag", 0, serve.Write, serve.DataChange, s.planClearFlag).Filtered().ReplaysCommands(),
		serve.Planned("RequireStepUp", 0, serve.Write, serve.DataChange, s.planRequireStepUp).Filtered().ReplaysCommands(),
		serve.Handled("ListSigns", 0, serve.Read, serve.Traffic, s.ListSigns),
		serve.OnAll(serve.Handled("Search", 0, serve.Admin, serve.DataRead, s.Search), searchNames),
		serve.Handled("RevokeMatching", 0, serve.Admin, serve.ConfigChange, s.RevokeMatching),
		serve.Handled("Stats", 0, serve.Read, serve.Traffic, s.Stats),
		serve.Handled("ListPolicies", 0, serve.Read, serve.Traffic, s.ListPolicies).Filtered(),
		serve.Handled("PutPolicy", 0, serve.Admin, serve.ConfigChange, s.PutPolicy),
		serve.Stream("Follow", serve.Read, serve.DataRead, s.Follow).Filtered(),
	}, s.savedOps()...)
}

// clusterTag caches the cluster tag that tokens carry. The tag is a hash of the cluster id, and is cached because every token is
// checked against it.
type clusterTag struct {
	id  string
	tag sessiontoken.Cluster
}

// acceptedTag returns the cluster tag that tokens must carry. It returns zero, which accepts any tag, if sessions have been restored
// into this cluster from a backup.
func (s *service) acceptedTag() sessiontoken.Cluster {
	if t := s.node.Topology(); t != nil && t.Cluster.RestoredSessions {
		return sessiontoken.Cluster{}
	}
	return s.cluster()
}

// cluster returns this cluster's tag for new tokens.
func (s *service) cluster() sessiontoken.Cluster {
	t := s.node.Topology()
	if t == nil {
		return sessiontoken.Cluster{}
	}

	known := s.tag.Load()
	if known == nil || known.id != t.Cluster.ID {
		known = &clusterTag{t.Cluster.ID, sessiontoken.ClusterOf(t.Cluster.ID)}
		s.tag.Store(known)
	}
	return known.tag
}

// resultPointer is a pointer to R, a result of the state machine.
type resultPointer[R any] interface {
	*R
	Decode([]byte) error
}

// decode decodes the body of a result. If err is not nil, it returns err instead.
func decode[R any, P resultPointer[R]](body []byte, err error) (P, error) {
	if err != nil {
		return nil, err
	}
	result := P(new(R))
	return result, result.Decode(body)
}

// stepTo returns the step that sends call to the shard that owns slot. respond converts the decoded result to the response.
func stepTo[R any, P resultPointer[R]](slot uint16, call fsm.Call, respond func(P) (proto.Message, error)) serve.Step {
	return serve.Step{Slot: slot, Call: call, FastPath: func(r serve.StepResult) (proto.Message, error) {
		result, err := decode[R, P](r.Body, r.Err())
		if err != nil {
			return nil, err
		}
		return respond(result)
	}}
}

// do executes a command or a query in the shard of a slot, and returns the body of its result.
func (s *service) do(ctx context.Context, slot uint16, call fsm.Call) ([]byte, error) {
	group, err := serve.ShardAt(s.node, slot)
	if err != nil {
		return nil, err
	}
	return serve.Execute(ctx, s.node, group, call)
}

// Validate implements the service.
func (s *service) Validate(ctx context.Context, req *pb.ValidateSessionRequest) (*pb.ValidateSessionResponse, error) {
	device, err := encodeDevice(req.Device)
	if err != nil {
		return nil, err
	}

	step, err := s.planValidate(&pb.PresentedToken{Token: req.Token, Ip: req.Ip, Device: device, WithoutAttributes: req.WithoutAttributes}, serve.IdentityOf(ctx))
	framed, err := calls.Run[*pb.HeldValidation](ctx, s.node, sessions.TypeID, step, err)
	if err != nil {
		return nil, err
	}

	session, err := apiSession(framed.Session)
	return &pb.ValidateSessionResponse{Valid: framed.Valid, Reason: framed.Reason, Session: session}, err
}

// Get implements the service.
func (s *service) Get(ctx context.Context, req *pb.GetSessionRequest) (*pb.Session, error) {
	step, err := s.planGet(req, serve.IdentityOf(ctx))
	framed, err := calls.Run[*pb.HeldSession](ctx, s.node, sessions.TypeID, step, err)
	if err != nil {
		return nil, err
	}
	return apiSession(framed)
}

// listOp returns an operation that lists the sessions of a user. query is sessions.OpList for the active ones, or sessions.OpHistory
// for those that have ended.
func (s *service) listOp(method string, number, query uint8) serve.Op {
	plan := func(req *pb.ListSessionsRequest, _ serve.RequestIdentity) (serve.Step, error) {
		if err := check.StoredUserID(req.UserId); err != nil {
			return serve.Step{}, err
		}
		return s.listStep(userKey(req.UserId), query), nil
	}

	handle := func(ctx context.Context, req *pb.ListSessionsRequest) (*pb.ListSessionsResponse, error) {
		step, err := plan(req, serve.IdentityOf(ctx))
		return s.runList(ctx, step, err)
	}

	op := serve.Handled(method, 0, serve.Read, serve.DataRead, handle)
	return serve.On(serve.InFrames(op, number, plan), (*pb.ListSessionsRequest).GetUserId)
}

func (s *service) runList(ctx context.Context, step serve.Step, err error) (*pb.ListSessionsResponse, error) {
	framed, err := calls.Run[*pb.HeldSessions](ctx, s.node, sessions.TypeID, step, err)
	if err != nil {
		return nil, err
	}

	resp := &pb.ListSessionsResponse{Sessions: make([]*pb.Session, len(framed.Sessions))}
	for i, one := range framed.Sessions {
		if resp.Sessions[i], err = apiSession(one); err != nil {
			return nil, err
		}
	}
	return resp, nil
}

// Stats implements the service.
func (s *service) Stats(ctx context.Context, _ *pb.SessionStatsRequest) (*pb.SessionStats, error) {
	m := &pb.SessionStats{Active: map[string]float64{}, Created: map[string]float64{}, Ended: map[string]float64{}}
	err := serve.EachShard(ctx, s.node, call(sessions.OpCounts, &sessions.CountsRequest{}), func(_ uint32, resp []byte) error {
		var c sessions.Counts
		if err := c.Decode(resp); err != nil {
			return err
		}

		for kind := sessions.Web; int(kind) < len(kinds); kind++ {
			m.Active[kinds[kind].name] += float64(int64(c.Active[kind]))
			m.Created[kinds[kind].name] += float64(c.Created[kind])
		}

		for reason, n := range c.Ended {
			m.Ended[reason.String()] += float64(n)
		}
		return nil
	})

	return m, err
}
