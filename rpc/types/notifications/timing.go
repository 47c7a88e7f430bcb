package notifications

import (
	"cmp"
	"context"
	"crypto/sha256"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/structpb"

	pb "github.com/holdfastdb/holdfast/api/pb/notifications"
	machine "github.com/holdfastdb/holdfast/fsm/types/notifications"
	state "github.com/holdfastdb/holdfast/fsm/types/notifications/notificationstate"
	"github.com/holdfastdb/holdfast/rpc/serve"
	"github.com/holdfastdb/holdfast/rpc/serve/check"
	"github.com/holdfastdb/holdfast/rpc/types/notifications/walltime"
)

func checkDigestKey(c *check.Fields, t *pb.Template) {
	if t.DigestKey == "" {
		return
	}

	c.Add(check.Name("digest_key", t.DigestKey, maxLabelBytes))
	if t.DigestSeconds == 0 {
		c.Failf("digest_key has no effect without digest_seconds: set both")
	}
	if slices.Contains(strings.Split(t.DigestKey, "."), "") || strings.Contains(t.DigestKey, "{{") {
		c.Failf("digest_key must be the name of a variable, such as post_id or post.id")
	}
}

// digestKeyOf returns a hash of the variable that the template's digest_key names, or nil if it names none. A number and its decimal
// string are the same key. The value is hashed because the key is stored for longer than the variables.
func digestKeyOf(t *pb.Template, variables *structpb.Struct) ([]byte, error) {
	if t.DigestKey == "" {
		return nil, nil
	}

	value := structpb.NewStructValue(variables)
	for name := range strings.SplitSeq(t.DigestKey, ".") {
		value = value.GetStructValue().GetFields()[name]
	}

	var text string
	switch v := value.GetKind().(type) {
	case *structpb.Value_StringValue:
		text = v.StringValue
	case *structpb.Value_NumberValue:
		text = strconv.FormatFloat(v.NumberValue, 'f', -1, 64)
	default:
		return nil, serve.Invalidf("the template's digest_key needs the variable %q as a string or a number", t.DigestKey)
	}

	hash := sha256.Sum256([]byte(text))
	return hash[:16], nil
}

// checkTimeLeft rejects a job that would expire before its first delivery, and warns if it would expire before its last escalation.
// delayMillis is the longest time for which the template's digest or variants delay a notification.
func (s *service) checkTimeLeft(ctx context.Context, j *state.Job, delayMillis int64) error {
	plan := j.Plan
	lateMillis, err := s.checkLocalTime(ctx, j)
	if err != nil {
		return err
	}

	leftMillis := plan.Lifetime - lateMillis
	if leftMillis <= 0 || plan.Lifetime <= delayMillis {
		return serve.Invalidf("the notification would expire before it is sent, because its scheduled time is in the past: use a later time, or raise expires_in")
	}

	// This is only a warning, because a channel that fails escalates at once.
	lastMillis := delayMillis + int64(len(plan.Channels)-1)*plan.Escalate
	if plan.Priority == pb.Critical && len(plan.Channels) > 1 && leftMillis <= lastMillis {
		serve.Warnf(ctx, "the notification expires before it escalates to %s after %v seconds: raise expires_in, or lower escalate_seconds",
			plan.Channels[len(plan.Channels)-1], serve.Seconds(lastMillis))
	}
	return nil
}

// checkLocalTime warns if a job's local_time may have passed for its recipients. For a single-user job, it returns the milliseconds by
// which the time has passed.
func (s *service) checkLocalTime(ctx context.Context, j *state.Job) (lateMillis int64, _ error) {
	now := serve.Now(s.node)
	passedBefore := now.Add(-time.Minute).UnixMilli() // local_time is usually rounded to a minute
	if !j.Plan.Local || j.Plan.Start-machine.MaxUTCOffsetMillis >= passedBefore {
		return 0, nil
	}

	if j.User == "" {
		serve.Warnf(ctx, "local_time has already passed in some time zones, so recipients there are notified now, unless the notification has expired")
		return 0, nil
	}

	user, err := s.user(ctx, j.User)
	if err != nil {
		return 0, err
	}

	zone := s.zones.LoadOrUTC(cmp.Or(user.Profile.GetTimezone(), j.Plan.Zone))
	start, _ := walltime.Instants(time.UnixMilli(j.Plan.Start).UTC(), zone)
	if start.UnixMilli() < passedBefore {
		serve.Warnf(ctx, "local_time has already passed in the recipient's time zone, so the job begins now")
	}
	return max(0, now.Sub(start).Milliseconds()), nil
}
