// Package notifications implements the notifications service. It validates requests and turns them into commands. Package sender
// delivers the messages.
package notifications

import (
	"encoding/base64"
	"net/http"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	"github.com/holdfastdb/holdfast/fsm"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/provider"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/restjson"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/sender"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/tickets"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/walltime"
)

// Area is the grant area for notifications. Its grants apply to user ids and template ids.
const Area = tickets.Area

// The patterns of the HTTP routes that are not generated from the gRPC service definition.
const (
	streamRoute          = "GET /api/v1/users/{user_id}/inbox/stream"
	unsubscribePageRoute = "GET " + tickets.UnsubscribePath
	unsubscribeRoute     = "POST " + tickets.UnsubscribePath
	clickRoute           = "GET " + tickets.ClickPath
	callbackRoute        = "POST " + tickets.CallbackPath
)

// Type declares the data type.
var Type = serve.Type{
	Area:     Area,
	Title:    "notifications",
	HasSend:  true,
	State:    machine.Type(),
	Services: []protoreflect.FullName{"holdfast.notifications.v1.Notifications"},
	Routes: []serve.Route{
		{Pattern: "GET /api/v1/users/{user_id}/inbox", Ticket: true},
		{Pattern: "POST /api/v1/users/{user_id}/inbox/read", Ticket: true},
		{Pattern: "POST /api/v1/users/{user_id}/inbox/archive", Ticket: true},
		{Pattern: "POST /api/v1/users/{user_id}/inbox/unarchive", Ticket: true},
		{Pattern: "POST /api/v1/users/{user_id}/inbox/delete", Ticket: true},
		{Pattern: "GET /api/v1/users/{user_id}/preferences", Ticket: true},
		{Pattern: "PUT /api/v1/users/{user_id}/preferences", Ticket: true},
		{Pattern: "POST /api/v1/notifications/{job_id}/events", Ticket: true},
		{Pattern: streamRoute, Ticket: true},
		{Pattern: unsubscribePageRoute}, {Pattern: unsubscribeRoute}, {Pattern: clickRoute}, {Pattern: callbackRoute},
	},
	Settings: []serve.AnySettingKind{provider.Settings, tickets.Settings},
	Open:     open,
	JSON:     restjson.Codec{},
}

type service struct {
	node      serve.Node
	table     *serve.Table
	templates *shards.Templates
	providers *provider.Set
	tickets   *tickets.Signer
	zones     *walltime.Zones
	sender    *sender.Sender
	streams   *streams
}

func open(env serve.Env) (*serve.Service, error) {
	signer, err := tickets.Open(env)
	if err != nil {
		return nil, err
	}

	providers, err := provider.Open(env)
	if err != nil {
		return nil, err
	}

	env.OnClose(providers.Close)
	env.Register(providers)

	s := &service{
		node: env.Node, table: env.Table, templates: shards.NewTemplates(env.Node), providers: providers, tickets: signer,
		zones: new(walltime.Zones), streams: newStreams(env),
	}
	s.sender = sender.Start(env, sender.Config{
		Node: env.Node, Log: env.Log, Templates: s.templates, Providers: providers, Tickets: signer, Zones: s.zones, InboxChanged: s.streams.changed,
	})
	return &serve.Service{
		Ops: s.ops(), Redeem: signer.Redeem,
		Caps: []serve.Cap{providers.Cap(), s.streams.cap()}, Effects: s.effects, HealthIssues: providers.HealthIssues,
		PausedWork: s.pausedWork, RotateSigningKey: signer.Rotate, BeforeShutdown: s.sender.Leave, UserData: s.userData(),
		RatePolicyUsers: s.ratePolicyUsers,
	}, nil
}

func (s *service) ops() []serve.Op {
	const providerList = pb.Notifications_ListProviders_FullMethodName
	userID := (*pb.RecipientRequest).GetUserId
	itemsUserID := (*pb.InboxItemsRequest).GetUserId
	templateID := (*pb.TemplateRequest).GetTemplateId

	return []serve.Op{
		serve.OnAll(serve.Handled("Send", pb.FrameSend, serve.Send, serve.Traffic, s.send), sendNames),
		serve.OnAll(serve.Handled("Bulk", 0, serve.Write, serve.DataChange, s.bulk), bulkNames).ReplaysCommands(),
		serve.OnAll(serve.Handled("Preview", 0, serve.Read, serve.DataRead, s.preview), previewNames),
		serve.Handled("Status", 0, serve.Read, serve.Traffic, s.status).Filtered(),
		serve.Handled("CancelNotifications", 0, serve.Write, serve.DataChange, s.cancel).Filtered(),
		serve.Handled("ListOpenJobs", 0, serve.Read, serve.Traffic, s.listOpenJobs).Filtered(),
		serve.Handled("ListRecipients", 0, serve.Read, serve.DataRead, s.listRecipients).Filtered(),
		serve.Handled("Resend", 0, serve.Write, serve.DataChange, s.resend).Filtered(),
		serve.On(serve.Handled("RecordEvent", 0, serve.Write, serve.Traffic, s.recordEvent), (*pb.ReceiptRequest).GetUserId).ReplaysCommands(),

		serve.On(serve.Handled("PutTemplate", 0, serve.Admin, serve.ConfigChange, s.putTemplate), (*pb.Template).GetTemplateId).
			WithAuditDiff(pb.Notifications_GetTemplate_FullMethodName),
		serve.On(serve.Planned("GetTemplate", 0, serve.Read, serve.Traffic, planGetTemplate), templateID),
		serve.On(serve.Planned("DeleteTemplate", 0, serve.Admin, serve.ConfigChange, planDeleteTemplate), templateID).
			WithAuditDiff(pb.Notifications_GetTemplate_FullMethodName),
		serve.Handled("ListTemplates", 0, serve.Read, serve.Traffic, s.listTemplates).Filtered(),
		serve.On(serve.Handled("Stats", 0, serve.Read, serve.Traffic, s.stats), (*pb.TemplateStatsRequest).GetTemplateId),

		serve.On(serve.Handled("PutProfile", 0, serve.Write, serve.Traffic, s.putProfile), (*pb.Recipient).GetUserId).ReplaysCommands(),
		serve.On(serve.Handled("GetProfile", 0, serve.Read, serve.DataRead, s.getProfile), userID),
		serve.On(serve.Handled("PutDevice", 0, serve.Write, serve.Traffic, s.putDevice), (*pb.PushDevice).GetUserId),
		serve.On(serve.Handled("DeleteDevice", 0, serve.Write, serve.Traffic, s.deleteDevice), (*pb.PushDeviceRequest).GetUserId),
		serve.On(serve.Planned("PutPreferences", 0, serve.Write, serve.DataChange, s.planPutPreferences), (*pb.PutPreferencesRequest).GetUserId).
			ReplaysCommands(),
		serve.On(serve.Planned("GetPreferences", 0, serve.Read, serve.Traffic, planGetPreferences), userID),
		serve.On(serve.Planned("Log", 0, serve.Read, serve.DataRead, planLog), (*pb.RecipientPageRequest).GetUserId),
		serve.On(serve.Handled("Erase", 0, serve.Write, serve.DataChange, s.erase), userID),

		serve.On(serve.Planned("GetInbox", 0, serve.Read, serve.Traffic, s.planGetInbox), (*pb.GetInboxRequest).GetUserId),
		serve.On(serve.Handled("MarkRead", 0, serve.Write, serve.Traffic, s.markRead), (*pb.MarkReadRequest).GetUserId),
		serve.On(serve.Handled("ArchiveItems", 0, serve.Write, serve.Traffic, s.editItems(state.EditItems_ARCHIVE)), itemsUserID),
		serve.On(serve.Handled("UnarchiveItems", 0, serve.Write, serve.Traffic, s.editItems(state.EditItems_UNARCHIVE)), itemsUserID),
		serve.On(serve.Handled("DeleteItems", 0, serve.Write, serve.Traffic, s.editItems(state.EditItems_DELETE)), itemsUserID),
		serve.On(serve.Handled("IssueTicket", 0, serve.Write, serve.Traffic, s.issueTicket), (*pb.InboxTicketRequest).GetUserId),
		serve.On(serve.HTTP(streamRoute, serve.Read, serve.Traffic, s.streams.serve), func(r *http.Request) string { return r.PathValue("user_id") }),

		serve.HTTP(unsubscribePageRoute, serve.Read, serve.Traffic, s.showUnsubscribe).Public(),
		serve.HTTP(unsubscribeRoute, serve.Write, serve.Traffic, s.unsubscribe).Public().HonorsKey(),
		serve.HTTP(clickRoute, serve.Read, serve.Traffic, s.click).Public(),
		serve.HTTP(callbackRoute, serve.Write, serve.Traffic, s.callback).Public().HonorsKey(),

		serve.Handled("ListSuppressions", 0, serve.Read, serve.DataRead, s.listSuppressions).Filtered(),
		serve.Handled("ImportSuppressions", 0, serve.Write, serve.DataChange, s.importSuppressions).Filtered(),
		serve.Handled("LiftSuppression", 0, serve.Write, serve.DataChange, s.liftSuppression).Filtered(),
		serve.Handled("ReportBounce", 0, serve.Write, serve.Traffic, s.reportBounce).Filtered(),

		serve.Handled("PutProvider", 0, serve.Admin, serve.ConfigChange, s.providers.Put).WithAuditDiffInList(providerList, "providers").
			WithRedactedFingerprint(provider.WithoutSecret),
		serve.Handled("ListProviders", 0, serve.Admin, serve.Traffic, s.providers.List),
		serve.Handled("DeleteProvider", 0, serve.Admin, serve.ConfigChange, s.providers.Delete).WithAuditDiffInList(providerList, "providers"),
	}
}

// maxNameBytes is the maximum length of device ids, in bytes. maxLabelBytes is the maximum length of shorter names, such as those
// of categories and variants.
const maxNameBytes, maxLabelBytes = 256, 64

// checkTemplateID validates a template id. It has the rule of a user id, because the same grants match both.
func checkTemplateID(id string) error { return check.UserID("template_id", id) }

func checkChannel(what, name string) error { return check.OneOf(what, name, pb.Channels()...) }

// checkChannels rejects unknown and duplicate channels. A list with more entries than there are channels must contain an unknown or
// duplicate one, so the loop does not need to read the rest of a longer list.
func checkChannels(c *check.Fields, channels []string) {
	for i, name := range channels[:min(len(channels), len(pb.Channels())+1)] {
		c.Add(checkChannel("channel", name))
		if slices.Contains(channels[:i], name) {
			c.Failf("channels has %.64s twice", name)
		}
	}
}

// accepted discards a command's result and returns the empty response.
func accepted[R any](R) proto.Message { return &pb.Accepted{} }

// decodePageToken returns the cursor that is encoded in a page_token.
func decodePageToken(token string) ([]byte, error) {
	const limit = 64
	position, err := base64.RawURLEncoding.DecodeString(token)
	if err != nil || len(position) > limit {
		return nil, serve.ErrPageToken
	}
	return position, nil
}

func timestamp(ms int64) *timestamppb.Timestamp { return serve.Timestamp(fsm.Time(ms)) }
