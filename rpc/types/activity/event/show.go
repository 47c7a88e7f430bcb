package event

import (
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
)

// Timestamp converts one of an event's times, in Unix milliseconds, to a protobuf timestamp.
func Timestamp(ms int64) *timestamppb.Timestamp { return timestamppb.New(time.UnixMilli(ms)) }

// ToProto converts the event to its API form.
func (e *Event) ToProto() *pb.ActivityEvent {
	return &pb.ActivityEvent{
		MessageId: e.MessageID, Time: Timestamp(e.Time), DeviceTime: Timestamp(e.DeviceTime), Received: Timestamp(e.Received),
		Type: e.Type, Event: e.Name, UserId: e.UserID, AnonymousId: e.AnonymousID, Path: e.Path, Country: e.Country,
		Device: e.DeviceType, Browser: e.Browser, Bot: e.Bot, Properties: e.Properties,
	}
}
