// Package notices implements back-channel logout: it notifies other services that sessions have ended, by webhook or OpenID
// Connect Back-Channel Logout.
//
// The catalog stores all receivers in one versioned record. Each shard has a copy of the receiver list and an outbox per receiver
// (fsm/types/sessions/outbox.go). The shard's leader keeps the copy up to date and delivers the notices.
package notices

import (
	"cmp"
	"context"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/sessions"
	"github.com/holdfastdb/holdfast/fsm/message"
	"github.com/holdfastdb/holdfast/fsm/types/sessions"
	"github.com/holdfastdb/holdfast/rpc/leaderjob"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/calls"
	"github.com/holdfastdb/holdfast/rpc/serve/webhook"
)

// ServiceName is the name of the gRPC service.
const ServiceName = "holdfast.sessions.v1.LogoutNotices"

// settingsName is the name of the single settings record in the catalog. It is stored and must not change.
const settingsName = "all"

// Settings is the catalog setting that holds all receivers in a single record.
var Settings = serve.SettingKind[pb.NoticeSettings, *pb.NoticeSettings]{
	Name: "list of logout receivers",
	Validate: func(all *pb.NoticeSettings) bool {
		return !slices.ContainsFunc(all.Receivers, func(r *pb.StoredReceiver) bool { return r.Receiver == nil })
	},
	CallsExternal: func(all *pb.NoticeSettings) bool { return len(all.Receivers) > 0 },
}

// Ended describes a session that has ended. It is sent as the webhook's "data" field.
type Ended struct {
	SessionID string `json:"session_id"`
	UserID    string `json:"user_id"`
	Type      string `json:"type"`
	Reason    string `json:"reason"`
	Login     string `json:"login"`
	Service   string `json:"service"`
}

// service implements holdfast.sessions.v1.LogoutNotices.
type service struct {
	serve.Env
	settings *serve.Settings[pb.NoticeSettings, *pb.NoticeSettings]
	sender   *webhook.Sender
	describe func(*pb.Notice) (Ended, error)
}

// Open starts delivering notices, and returns the service that manages receivers. describe decrypts a notice.
func Open(env serve.Env, describe func(*pb.Notice) (Ended, error)) (*serve.Service, error) {
	settings, err := Settings.Open(env)
	if err != nil {
		return nil, err
	}

	s := &service{Env: env, settings: settings, sender: webhook.NewSender(env, "sessions"), describe: describe}
	env.Register(newCollector(s))

	ctx, stop := context.WithCancel(context.Background())
	var running sync.WaitGroup
	env.OnClose(running.Wait)
	env.OnClose(stop)
	env.OnClose(leaderjob.OnFirstUse(env.Node, Settings.Name, func() { running.Go(func() { s.supervise(ctx) }) }))

	return &serve.Service{
		Ops: []serve.Op{
			serve.Handled("PutReceiver", 0, serve.Admin, serve.ConfigChange, s.PutReceiver).WithAuditDiffInList(pb.LogoutNotices_ListReceivers_FullMethodName, "receivers"),
			serve.Handled("ListReceivers", 0, serve.Admin, serve.Traffic, s.ListReceivers),
			serve.Handled("DeleteReceiver", 0, serve.Admin, serve.ConfigChange, s.DeleteReceiver).WithAuditDiffInList(pb.LogoutNotices_ListReceivers_FullMethodName, "receivers"),
			serve.Handled("SetLogoutKey", 0, serve.Admin, serve.ConfigChange, s.SetLogoutKey),
			serve.HTTP("GET /.well-known/jwks.json", serve.Read, serve.Traffic, s.serveKeys).Public(),
		},
		Caps:    []serve.Cap{{Name: "logout_receivers", Max: maxReceivers, Used: func() int64 { return int64(len(s.current().GetReceivers())) }}},
		Effects: s.effects, PausedWork: s.pausedWork,
	}, nil
}

// current returns this node's copy of the settings, or nil. The caller must not change it.
func (s *service) current() *pb.NoticeSettings {
	stored, _ := s.settings.Get(settingsName)
	return stored.Value
}

// updateSettings applies edit to a copy of the settings and stores it as the next version. On a conflict, it calls edit again.
func (s *service) updateSettings(ctx context.Context, edit func(*pb.NoticeSettings) error) (*pb.NoticeSettings, error) {
	return s.settings.Update(ctx, settingsName, func(old *pb.NoticeSettings) (*pb.NoticeSettings, error) {
		next := cmp.Or(proto.CloneOf(old), &pb.NoticeSettings{})
		next.Version++
		return next, edit(next)
	})
}

// call runs a command or query in a shard. It gives up after serve.RequestTimeout.
func call[R any, P message.Pointer[R]](ctx context.Context, n serve.Node, shard uint32, op uint8, req proto.Message) (P, error) {
	ctx, cancel := context.WithTimeout(ctx, serve.RequestTimeout)
	defer cancel()
	return calls.DoInShard[R, P](ctx, n, shard, calls.New(sessions.TypeID, op, req))
}

// shards returns the ids of all shards.
func (s *service) shards() (ids []uint32) {
	if t := s.Node.Topology(); t != nil {
		for i := range t.Shards {
			ids = append(ids, t.Shards[i].ID)
		}
	}
	return ids
}
