package notifications

import (
	"cmp"
	"encoding/base64"
	"encoding/hex"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/shards"
)

func planLog(req *pb.RecipientPageRequest, _ serve.RequestIdentity) (serve.Step, error) {
	size, sizeErr := serve.PageSize(req.PageSize)
	from, tokenErr := decodePageToken(req.PageToken)
	step := shards.Step(machine.OpLog, &state.ReadLog{User: req.UserId, From: from, Limit: uint32(size)}, showLog)
	return step, cmp.Or(check.UserID("user_id", req.UserId), sizeErr, tokenErr)
}

func showLog(log *state.Log) proto.Message {
	resp := &pb.NotificationLog{NextPageToken: base64.RawURLEncoding.EncodeToString(log.Next)}
	for _, n := range log.Notifications {
		entry := &pb.LoggedNotification{
			JobId: hex.EncodeToString(machine.JobOf(n.Id)), TemplateId: n.Plan.Template, Variant: n.Variant.GetName(), Priority: n.Plan.Priority,
			CreatedAt: timestamp(n.CreatedAt), Acknowledged: n.Acknowledged,
		}

		for _, d := range n.Deliveries {
			entry.Deliveries = append(entry.Deliveries, showDelivery(d))
		}
		resp.Notifications = append(resp.Notifications, entry)
	}
	return resp
}

func showDelivery(d *state.Delivery) *pb.LoggedDelivery {
	resp := &pb.LoggedDelivery{
		Channel: d.Channel, State: strings.ToLower(d.State.String()), Reason: d.Reason, Detail: d.Detail, Provider: d.Provider,
		Attempts: d.Attempts, MessageId: d.MessageId, UpdatedAt: timestamp(d.UpdatedAt),
	}

	switch {
	case d.State == state.State_STANDBY:
		resp.State = "pending"
		resp.Reason = machine.ReasonEarlierChannel
	case d.State == state.State_WAITING:
		resp.State, resp.DueAt = "pending", timestamp(d.Due)
	case d.Engagement != state.Engagement_NONE:
		resp.State = strings.ToLower(d.Engagement.String())
	}

	return resp
}
